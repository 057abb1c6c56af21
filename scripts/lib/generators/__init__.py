"""Generate the reference pages, the tutorial's picture and the list of lowest versions."""
