"""The trainer side of publishing from every rank of a torch.distributed job."""
