"""What a process needs before its libraries are imported: its rank, a quick start and a quiet terminal."""
