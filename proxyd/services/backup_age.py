"""The earlier import path of `BackupAge`."""

from raftd.shared.frontend.backup_age import BackupAge as BackupAge
