"""Decides who is sick by one measure: how long has work been waiting?

Each member takes that measure (`waits`), and tells the others (`check`). The leader compares them (`rule`).
"""
