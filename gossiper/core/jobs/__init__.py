"""The schedules of jobs and the records of their runs, on which ``core.scheduler`` acts."""
