"""Follows the web guide's recipe for a sharded store, with real workers that are replaced while they write."""

import uuid
from contextlib import ExitStack, suppress

import httpx
import pytest
from effort import one_in_ci
from example_programs import CLIENT, Programs, request_json
from pages import find_example, find_files

pytestmark = pytest.mark.slow

FILES = find_files("in-a-web-service.md")
RECIPE = find_example("in-a-web-service.md#A sharded store", "None")
FASTAPI_VIEWS = """
@app.put("/carts/{name}")
async def put(name: str):
    await carts.put(name, "tea")

@app.get("/carts")
async def list_carts():
    return {name: items async for name, items in carts.scan()}
"""
FLASK_VIEWS = """
@app.put("/carts/<name>")
def put(name):
    return carts.put(name, "tea") or ""

@app.get("/carts")
def list_carts():
    return dict(carts.scan())
"""
CELERY_TASK = """
import sys

@app.task
def put(name):
    carts.put(name, "tea")
    print("stored", name, "in process", os.getpid(), file=sys.__stdout__, flush=True)
"""
SERVERS = {
    "uvicorn": "-m uvicorn --workers 2 --limit-max-requests 10 --port {port} shop:app",
    "gunicorn": "-m gunicorn --workers 2 --threads 4 --max-requests 10 --preload --bind 127.0.0.1:{port} catalog:app",
}


@pytest.fixture
def programs(tmp_path):
    """Start the members with rows, which find the workers by the default ports."""
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory = tmp_path
        programs.environment = {"GOSSIPER_CLUSTER_NAME": uuid.uuid4().hex, "HOME": str(tmp_path)}
        (tmp_path / "cart_rows.py").write_text(FILES["cart_rows.py"])
        for name in "abc":
            programs.start(name, "cart_rows.py", f"{name}.db")
        yield programs


@pytest.mark.parametrize("server", one_in_ci("gunicorn", SERVERS))
def test_web_workers_that_are_recycled_lose_no_cart(server, programs, tmp_path, eventually):
    (tmp_path / "shop.py").write_text(FILES["shop.py"] + RECIPE.replace("Sharded", "AsyncSharded") + FASTAPI_VIEWS)
    (tmp_path / "catalog.py").write_text(FILES["catalog.py"] + RECIPE + FLASK_VIEWS)
    port, acknowledged = programs.port(), set()
    program, url = programs.start(server, "-u", *SERVERS[server].format(port=port).split()), f"http://127.0.0.1:{port}"
    eventually(lambda: request_json("GET", f"{url}/carts", timeout=30) == {}, "the store serves", 120)

    def write_and_count_workers():
        with suppress(httpx.TransportError):  # A worker that exits can drop a connection before it reads the request.
            if CLIENT.put(f"{url}/carts/{len(acknowledged)}", timeout=60).is_success:
                acknowledged.add(str(len(acknowledged)))
        return max(map(program.log.count, ("Booting worker", "Started server process")))

    eventually(lambda: write_and_count_workers() >= 4 and len(acknowledged) > 20, "workers have been replaced", 180)
    eventually(lambda: acknowledged <= (request_json("GET", f"{url}/carts", timeout=30) or {}).keys(), "all are listed")


def test_celery_tasks_write_carts_that_a_shell_reads(programs, tmp_path, eventually):
    (queue := tmp_path / "queue").mkdir()
    folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(queue))
    source = find_example("in-a-web-service.md#Celery", "Celery(").replace("redis://127.0.0.1:6379", "filesystem://")
    (tmp_path / "tasks.py").write_text(f"{source}{RECIPE}{CELERY_TASK}app.conf.broker_transport_options = {folders}")
    shell = """if True:
        import time
        from tasks import carts, g, put
        g.start(standby=True)
        carts.wait_ready(timeout_seconds=120)
        for name in range(3):
            put.delay(name)
        while len(carts.get_many(range(3))) < 3:
            time.sleep(0.2)
    """
    worker = programs.start("celery", "-m", "celery", "-A", "tasks", "worker", "-c", "1", "--max-tasks-per-child", "2")
    assert programs.start("shell", "-c", shell).process.wait(240) == 0
    eventually(lambda: worker.log.count("stored") == 3, "each task has finished")
    assert len({line.split()[-1] for line in worker.log.splitlines() if line.startswith("stored")}) == 2
