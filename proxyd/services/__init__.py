"""The frontend's backend, and the services that only a proxy has."""
