"""A cluster's declared users, for `deliver` and for the Helm chart.

Whatever is added to a declaration is added to the cluster, and whatever is removed from it is removed from
the cluster. Changes made by hand are preserved. To tell the two apart, the cluster stores each user's last
declaration as a role that is granted to nobody, so a snapshot contains both the users and these records.
`clientctl/FORMATS.md` describes those roles.
"""
