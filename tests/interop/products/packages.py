"""Installs the products in $QUORATE_PEERS, or in ~/.cache/quorate-peers, with the usual package
clients."""

import os
import shutil
import subprocess
from pathlib import Path

CACHE = Path(os.environ.get("QUORATE_PEERS") or Path.home() / ".cache/quorate-peers")
JAVA = ["java", "-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def need(program, package):
    path = shutil.which(program)
    if not path:
        raise SystemExit(f"products/run: {program} is not installed; install {package}")
    return path


def conda(name, *packages):
    """Returns the directory with the programs of these packages of conda-forge."""
    home = CACHE / name
    if not (home / "bin").is_dir():
        command = [
            need("micromamba", "micromamba"),
            "create",
            "-q",
            "-y",
            "-p",
            home,
            "--override-channels",
            "-c",
            "conda-forge",
        ]
        subprocess.run([*command, *packages], check=True)
    return home / "bin"


def python(name, *requirements):
    """Returns the command that runs Python with these packages."""
    home = CACHE / name
    if not (home / "installed").exists():
        subprocess.run(["python3", "-m", "venv", "--clear", home], check=True)
        subprocess.run([home / "bin/pip", "-q", "install", *requirements], check=True)
        (home / "installed").touch()
    return home / "bin/python"


def go(name, module, version):
    """Returns the program of a Go module. `go install` would reject a module that has replace
    directives."""
    home = CACHE / f"{name}-{version}"
    if not (home / name).exists():
        home.mkdir(parents=True, exist_ok=True)
        (home / "go.mod").write_text("module peer\n")
        for arguments in (["get", f"{module}@v{version}"], ["build", "-o", name, module]):
            subprocess.run([need("go", "Go"), *arguments], cwd=home, check=True)
    return home / name


def maven(name, *artifacts):
    """Returns the class path of these artifacts (GROUP:NAME:VERSION) and of their dependencies."""
    home = CACHE / name
    if not (home / "installed").exists():
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        names = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>"
        needed = "".join(
            f"<dependency>{names.format(*artifact.split(':'))}</dependency>"
            for artifact in artifacts
        )
        project = f"<modelVersion>4.0.0</modelVersion>{names.format('quorate', 'peer', 1)}<dependencies>{needed}</dependencies>"
        (home / "pom.xml").write_text(f"<project>{project}</project>\n")
        command = [
            need("mvn", "Maven"),
            "-q",
            "-B",
            "dependency:copy-dependencies",
            "-DoutputDirectory=lib",
        ]
        subprocess.run(command, cwd=home, check=True)
        (home / "installed").touch()
    return f"{home}/lib/*"
