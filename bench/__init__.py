"""Local clusters, load generators and benchmarks."""
