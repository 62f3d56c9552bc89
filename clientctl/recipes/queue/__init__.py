"""The parts of `clientctl.job_queue`: its keys, the index of free jobs, claims, and their dispatcher."""
