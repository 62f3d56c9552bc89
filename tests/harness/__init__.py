"""The checkers that the large tests share, and the checks of the test suite itself."""
