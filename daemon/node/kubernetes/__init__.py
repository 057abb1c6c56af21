"""Run the head of the Helm chart, which keeps its backup and its tokens in Secrets."""
