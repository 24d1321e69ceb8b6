"""The repair service: its coordinator and participant, the calls between them, its scheduler and its history."""
