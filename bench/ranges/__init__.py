"""Operations on all keys of a database: lists, pages, loads, deletions."""
