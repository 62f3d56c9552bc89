"""Writes parts of the manual: the reference (`make reference`), the figures (`make figures`) and the site
(`make docs`). `tests/repository/manual` tests these modules."""
