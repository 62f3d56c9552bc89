"""Routes writes to the leader and reads to followers, with retries and deadlines."""
