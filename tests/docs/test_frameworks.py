"""Develops, tests and deploys a small project for each web framework, with the recipes of the guides."""

import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from effort import in_soak
from example_programs import CLIENT, Program, Programs, request_json
from pages import find_example, find_files

pytestmark = pytest.mark.slow
Eventually = Callable[..., None]

WEB_FILES = find_files("in-a-web-service.md")
DJANGO_PAGE = "in-a-web-service.md#Django"
MODULES = {"fastapi": "shop.py", "flask": "catalog.py", "django": "mysite/cluster.py"}
DEVELOPMENT_SERVERS = {
    "fastapi": "-m uvicorn shop:app --reload --port {port}",
    "flask": "-m flask --app catalog run --debug --port {port}",
    "django": "manage.py runserver {port}",
}
GUNICORN = "-m gunicorn --workers 2 --max-requests 10 --bind 127.0.0.1:{port}"
UVICORN = "-m uvicorn --workers 2 --limit-max-requests 10 --port {port}"

DJANGO_URLS = """
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from mysite.cluster import flags

@csrf_exempt
def set_flag(request, name):
    flags[name] = True
    return JsonResponse({})

urlpatterns = [path("flags", lambda request: JsonResponse(flags.copy())), path("flags/<name>", set_flag)]
"""
DJANGO_SETUP = """
import os, django, django.test.utils
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
django.test.utils.setup_test_environment()
"""
DJANGO_TEST = """
from django.test import SimpleTestCase

class TestFlags(SimpleTestCase):
    def test_flag_can_be_set(self):
        assert self.client.get("/flags").json() == {}
        self.client.put("/flags/sale")
        assert self.client.get("/flags").json() == {"sale": True}
"""
FLASK_TEST = """
from catalog import app

def test_flag_can_be_set():
    client = app.test_client()
    assert client.get("/flags").json == {}
    client.put("/flags/sale")
    assert client.get("/flags").json == {"sale": True}
"""
TESTS = {"fastapi": find_example("testing.md", "TestClient"), "flask": FLASK_TEST, "django": DJANGO_TEST}
TEST_COUNT = 6


class Project:
    """The directory of an application, whose members have only a cluster name."""

    def __init__(self, framework: str, directory: Path, exit_stack: ExitStack) -> None:
        self.directory = directory
        self._programs = Programs(directory, exit_stack)
        self._programs.working_directory = directory
        self._programs.environment = {"GOSSIPER_CLUSTER_NAME": uuid.uuid4().hex, "HOME": str(directory)}
        self._port = self._programs.port()
        self.url = f"http://127.0.0.1:{self._port}/flags"
        self.append("conftest.py", find_files("testing.md")["conftest.py"])
        for number in range(TEST_COUNT):
            self.append(f"test_{number}.py", TESTS[framework])
        if framework != "django":
            self.append(MODULES[framework], WEB_FILES[MODULES[framework]])
            return
        subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", str(directory)], check=True)
        self.run("manage.py", "migrate")
        self.append("mysite/cluster.py", find_example(DJANGO_PAGE, "clearsessions"))
        self.append("mysite/settings.py", find_example(DJANGO_PAGE, "MIDDLEWARE"))
        self.append("mysite/urls.py", DJANGO_URLS)
        self.append("conftest.py", DJANGO_SETUP)

    def append(self, name: str, text: str) -> None:
        with (self.directory / name).open("a") as file:
            file.write(text)

    def run(self, *arguments: str) -> str:
        program = self._programs.start(uuid.uuid4().hex, *arguments)
        assert program.process.wait(120) == 0
        return program.log

    def serve(self, command: str) -> Program:
        return self._programs.start("server", "-u", *command.format(port=self._port).split())

    def read_flags(self) -> Any:
        return request_json("GET", self.url, timeout=30)

    def set_flag(self, name: str) -> None:
        CLIENT.put(f"{self.url}/{name}", timeout=60).raise_for_status()


@pytest.fixture
def project(framework: str, tmp_path: Path) -> Iterator[Project]:
    with ExitStack() as exit_stack:
        yield Project(framework, tmp_path, exit_stack)


@pytest.mark.parametrize("framework", MODULES)
def test_development_server_keeps_its_flags_through_tests_and_a_reload(
    framework: str, project: Project, eventually: Eventually
) -> None:
    server = project.serve(DEVELOPMENT_SERVERS[framework])
    eventually(lambda: project.read_flags() == {}, "the server responds")
    project.set_flag("mine")
    expected = {"mine": True}

    assert f"{TEST_COUNT} passed" in project.run("-m", "pytest", "-q", "-n", "2")
    command = WEB_FILES["enable.py"]
    if framework == "django":
        project.append("mysite/settings.py", find_example("testing.md", "sys.argv"))
        # As on macOS, the workers inherit nothing. One of them may run both tests, so only one test writes.
        project.append("mysite/settings.py", "import multiprocessing; multiprocessing.set_start_method('spawn', True)")
        project.append("test_1.py", "    def test_flag_can_be_set(self): pass")
        assert "Ran 2 tests" in project.run("manage.py", "test", "--parallel", "2", "test_0", "test_1")
        project.run("manage.py", "shell", "-c", command.replace("catalog", "mysite.cluster"))
        expected["dark mode"] = True
    if framework == "flask":
        project.run("-c", command)
        expected["dark mode"] = True
    eventually(lambda: project.read_flags() == expected, "only the command has changed the flags")

    project.append(MODULES[framework], 'print("the new code runs")\n')
    eventually(lambda: "the new code runs" in server.log and project.read_flags(), "the server has reloaded")
    assert project.read_flags() == expected
    assert "Traceback" not in server.log


@pytest.mark.parametrize(
    ("framework", "command"),
    [
        ("fastapi", f"{UVICORN} shop:app"),
        ("fastapi", f"{GUNICORN} --preload --worker-class uvicorn.workers.UvicornWorker shop:app"),
        ("flask", f"{GUNICORN} --preload --threads 4 catalog:app"),
        ("django", f"{GUNICORN} --preload mysite.wsgi"),
        *in_soak(("flask", f"{GUNICORN} catalog:app"), ("django", f"{UVICORN} mysite.asgi:application")),
    ],
    ids=["fastapi", "fastapi-preload", "flask-preload", "django-preload", "flask", "django-asgi"],
)
def test_recycled_workers_lose_no_flag(command: str, project: Project, eventually: Eventually) -> None:
    server = project.serve(command)
    eventually(lambda: project.read_flags() == {}, "the server responds")
    acknowledged: dict[str, bool] = {}

    def write_and_count_workers() -> int:
        name = str(len(acknowledged))
        with suppress(httpx.TransportError):  # A worker that exits can drop a connection before it reads the request.
            project.set_flag(name)
            acknowledged[name] = True
        return max(map(server.log.count, ("Booting worker", "Started server process")))

    eventually(lambda: write_and_count_workers() >= 5, "three workers have been replaced", 180)
    eventually(lambda: acknowledged.keys() <= (project.read_flags() or {}).keys(), "a worker has all flags")
    assert "Traceback" not in server.log


@pytest.mark.parametrize("framework", ["django"])
def test_django_under_uvicorn_runs_jobs_without_a_request_and_stops(project: Project, eventually: Eventually) -> None:
    project.append("mysite/asgi.py", find_example(DJANGO_PAGE, "lifespan"))
    project.append("mysite/cluster.py", "import logging; logging.basicConfig(level=logging.INFO)")
    server = project.serve("-m uvicorn --port {port} mysite.asgi:application")
    eventually(lambda: "cleared the sessions" in server.log, "the job has run")
    assert project.read_flags() == {}
    server.process.terminate()
    server.process.wait(60)
    assert "stopped endpoint" in server.log
