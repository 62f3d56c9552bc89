"""Reading and writing etcd's database files."""
