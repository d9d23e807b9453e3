"""Share a checkpoint: its model card, and the upload of its folder to the Hub."""
