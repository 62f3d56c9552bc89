"""The proxy's backend for `raftd.serving.frontend`, and the services that only a proxy offers."""
