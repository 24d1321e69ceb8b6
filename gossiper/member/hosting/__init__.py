"""Runs the application's attachments, handlers and jobs."""
