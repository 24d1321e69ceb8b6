"""The simulation of periodic jobs, which ``--schedules`` selects.

The seed chooses a job (``plan``) and a scenario (``scenarios``). The oracle (``oracle``) counts the starts and the
completions of each period. It knows only what the job function sees and what the public API reports (``machine``).
"""
