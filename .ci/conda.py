"""Installs programs for the tests from conda-forge that Debian does not have: other versions of PostgreSQL,
Kubernetes, Helm, actionlint, mdBook, and the object store SeaweedFS. OpenSSH's server comes from there, too: Debian's
package would start it on port 22.

conda.txt has the exact packages with their checksums, so that only its changes can change the results of the tests.
Each version gets its own directory in /var/cache/pgherd for root, else in pgherd below $XDG_CACHE_HOME (or ~/.cache).
It is kept until its packages in conda.txt change.

  target/venv/bin/python3 .ci/conda.py [NAME]   installs what is missing; with NAMEs, for example `helm`, only these
  target/venv/bin/python3 .ci/conda.py --lock   writes conda.txt anew, with the newest releases of the versions below
"""

import asyncio
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import rattler

CHANNEL = rattler.Channel("conda-forge").base_url.rstrip("/")
# `make test-newest` has its own list and directory.
LOCK = Path(os.environ.get("PGHERD_CONDA_LOCK") or Path(__file__).with_name("conda.txt"))

# The directory of each version, and the command that must succeed after the installation.
PROGRAMS = {
    "postgresql/13": "postgres --version",
    "postgresql/14": "postgres --version",
    "postgresql/16": "postgres --version",
    "postgresql/17": "postgres --version",
    "postgresql/18": "postgres --version",
    "kubernetes/1.20": "kube-apiserver --version",
    "kubernetes/1.34": "kube-apiserver --version",
    "kubelet/1.34": "kubelet --version",
    "kubectl/1.34": "kubectl version --client",
    "coredns/1": "coredns -version",
    "helm/3": "helm version",
    "helm/4": "helm version",
    "actionlint/1.7": "actionlint --version",
    "mdbook/0.5": "mdbook --version",
    "openssh/10": "sshd -V",
    "seaweedfs/4": "weed version",
}
# Only the tests with nodes of Kubernetes need these, so they are installed only if they are named.
ON_REQUEST = {"kubelet/1.34", "kubectl/1.34", "coredns/1", "helm/3"}
# The conda packages with another name than their directory.
PACKAGES = {
    "kubernetes": "kubernetes-server",
    "kubelet": "kubernetes-node",
    "kubectl": "kubernetes-client",
    "helm": "kubernetes-helm",
}


def say(text):
    print(f"setup: {text}", flush=True)


def cache():
    if "PGHERD_TEST_CACHE" in os.environ:
        return Path(os.environ["PGHERD_TEST_CACHE"])
    if os.geteuid() == 0:
        return Path("/var/cache/pgherd")
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pgherd"


async def lock():
    """Writes a line for each package: its path in the channel, its checksum, and the directories that contain it."""
    # Debian 12 has this version of glibc.
    system = [("__linux", "0"), ("__unix", "0"), ("__glibc", "2.36")]
    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in system
    ]
    options = {"platforms": ["linux-64", "noarch"], "virtual_packages": system}
    lines = {}
    for directory in PROGRAMS:
        name, version = directory.split("/")
        name = PACKAGES.get(name, name)
        # The parts of Kubernetes require each other, but each has a directory of its own.
        others = set(PACKAGES.values()) - {name}
        for record in await rattler.solve([CHANNEL], [f"{name}={version}"], **options):
            if record.name.normalized not in others:
                package = f"{record.subdir}/{record.file_name} {record.sha256.hex()}"
                lines.setdefault(package, []).append(directory)
    LOCK.write_text("".join(f"{package} {' '.join(lines[package])}\n" for package in sorted(lines)))


def record(line):
    path, checksum, *_ = line.split()
    subdir, file = path.split("/")
    name, version, build = file.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    build = rattler.BuildString(build)
    package = rattler.PackageRecord(name, version, build, 0, subdir, sha256=bytes.fromhex(checksum))
    return rattler.RepoDataRecord(package, file, f"{CHANNEL}/{path}", CHANNEL)


def files(lines):
    """The packages with their checksums, without the other directories that contain them."""
    return [line.split()[:2] for line in lines]


def install(directory, lines, downloads):
    target = cache() / directory
    part = target.with_name(f"{target.name}.part")
    shutil.rmtree(part, ignore_errors=True)
    # Files contain the path of the final directory.
    asyncio.run(
        rattler.install(
            [record(line) for line in lines],
            part,
            cache_dir=downloads,
            alternative_target_prefix=target,
            client=rattler.Client.default_client(max_retries=5),
            show_progress=False,
        )
    )
    (part / LOCK.name).write_text("".join(lines))
    if target.is_symlink():
        target.unlink()
    shutil.rmtree(target, ignore_errors=True)
    part.rename(target)


def main():
    wanted = tuple(sys.argv[1:])
    if wanted == ("--lock",):
        return asyncio.run(lock())
    if platform.machine() != "x86_64":
        return say("conda.txt is for x86_64 only: the tests of Kubernetes and other PostgreSQL versions fail here")
    packages = LOCK.read_text().splitlines(keepends=True)
    missing = {}
    for directory in PROGRAMS:
        lines = [line for line in packages if directory in line.split()]
        installed = cache() / directory / LOCK.name
        is_current = installed.is_file() and files(installed.read_text().splitlines()) == files(lines)
        is_wanted = directory.startswith(wanted) if wanted else directory not in ON_REQUEST
        if is_wanted and not is_current:
            missing[directory] = lines
    if not missing:
        return None
    say(f"installing {', '.join(missing)} into {cache()} (from conda-forge)")
    # The user `postgres` must be able to read the files.
    os.umask(0o022)
    cache().mkdir(parents=True, exist_ok=True)
    # The versions share equal files by hard links, so the packages are extracted in the same file system.
    with tempfile.TemporaryDirectory(prefix="conda.", dir=cache()) as downloads:
        for directory, lines in missing.items():
            try:
                install(directory, lines, downloads)
            except Exception as error:
                print(f"setup: {directory} could not be installed: {error}", file=sys.stderr)
                sys.exit(f"setup: try again when this machine can reach {CHANNEL}")
            program, *arguments = PROGRAMS[directory].split()
            command = [cache() / directory / "bin" / program, *arguments]
            user = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}
            if subprocess.run(command, stdout=subprocess.DEVNULL, env={}, **user).returncode != 0:
                sys.exit(f"setup: {directory} does not run on this machine: try {' '.join(map(str, command))}")


if __name__ == "__main__":
    main()
