"""The jobs that leaders run: their periods, the records of their runs, and the scheduler."""
