"""What the machines and the cluster are like now. Nothing here changes their files or services."""
