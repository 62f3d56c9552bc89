"""A cluster's declared users, for `deliver` and for the Helm chart.

The cluster gets what a declaration has gained, and loses what it has lost. Whatever somebody has changed by
hand stays. For that, the cluster keeps the last declaration of each user as a role that nobody holds, so a
snapshot has the users and their records alike. `clientctl/FORMATS.md` describes those roles.
"""
