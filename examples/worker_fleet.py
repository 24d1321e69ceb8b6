"""Runs workers that share a job queue. The leader schedules the jobs, and another worker takes over if it exits.

Run `python worker_fleet.py jobs.db` in several terminals, and stop any of them with Ctrl-C.
"""

import json
import sqlite3
import sys
import time
from threading import Thread

from gossiper import Gossiper, Run


def schedule_jobs(db: sqlite3.Connection, gossiper: Gossiper, run: Run) -> None:
    # Two workers can briefly both be the leader, so a job is named after its period, and duplicates are ignored.
    for shop in ("Paris", "Oslo", "Rome"):
        db.execute("INSERT OR IGNORE INTO jobs (name) VALUES (?)", [f"report for {shop} at {run.period:%F %T}"])
    # Reassign the unfinished jobs of dead workers. A job must therefore be safe to start twice.
    live_workers = json.dumps([member.host_id for member in gossiper.members(alive=True)])
    db.execute(
        "UPDATE jobs SET worker = NULL WHERE NOT done AND worker NOT IN (SELECT value FROM json_each(?))",
        [live_workers],
    )


def run_next_job(db: sqlite3.Connection, gossiper: Gossiper) -> None:
    claim = (
        "UPDATE jobs SET worker = ? WHERE name = (SELECT name FROM jobs WHERE worker IS NULL LIMIT 1) RETURNING name"
    )
    for (name,) in db.execute(claim, [gossiper.host_id]).fetchall():
        print(gossiper.endpoint, "runs the", name, flush=True)
        db.execute("UPDATE jobs SET done = TRUE WHERE name = ?", [name])


def work(db: sqlite3.Connection, gossiper: Gossiper) -> None:
    try:
        while gossiper.info().gossip_active:
            run_next_job(db, gossiper)
            time.sleep(0.2)
    finally:
        gossiper.stop()  # A worker that has failed must not keep its job.


def main(path: str) -> None:
    db, scheduler_db = (sqlite3.connect(path, isolation_level=None, check_same_thread=False) for _ in range(2))
    db.execute("CREATE TABLE IF NOT EXISTS jobs (name TEXT PRIMARY KEY, worker TEXT, done BOOLEAN DEFAULT FALSE)")
    gossiper = Gossiper("jobs")
    gossiper.run_periodically("scheduler", lambda run: schedule_jobs(scheduler_db, gossiper, run), interval_seconds=1)
    gossiper.start()
    Thread(target=work, args=(db, gossiper)).start()
    gossiper.run_until_signal()


main(sys.argv[1])
