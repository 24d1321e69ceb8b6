"""The repair service: its coordinator and participant, the calls between them, and its history."""
