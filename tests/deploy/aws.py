#!/usr/bin/env python3
"""Stand-in for the AWS CLI, for instances and for the operator's machine. It keeps buckets, secrets,
descriptions of the stack and results of commands as files in one directory."""

import base64
import json
import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

HOME = Path(os.environ.get("AWS_STAND_IN", "/aws"))
INSTANCES = "instances.json"
"""File that maps each instance's ID to the argv prefix that runs a command on it."""
VOLUMES = "volumes"
SUCCESSOR = "vol-05ecc"
"""The ID of the volume that create-volume makes."""


def environment(home: Path) -> dict[str, str]:
    """Environment variables with which `aws` is this program and keeps its files in `home`/aws."""
    program = home / "bin" / "aws"
    if not program.exists():
        (home / "aws").mkdir()
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\nexec {sys.executable} {__file__} "$@"\n')
        program.chmod(0o755)
    path = f"{program.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {**os.environ, "AWS_STAND_IN": str(home / "aws"), "PATH": path}


def main(service: str, operation: str, *rest: str) -> None:
    words = [word for word in rest if word not in ("--only-show-errors", "--encrypted")]
    if (service, operation) == ("s3", "cp"):
        source, target = (HOME / "s3" / it[5:] if it.startswith("s3://") else Path(it) for it in words)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)
        return
    options = dict(zip(words[::2], words[1::2], strict=True))
    match service:
        case "secretsmanager":
            answer = secret(operation, options)
        case "ec2":
            answer = volume(operation, options)
        case "cloudformation" | "autoscaling":
            answer = json.loads((HOME / f"{operation}.json").read_text())
        case "ssm":
            answer = command(operation, options)
        case _:
            sys.exit(f"aws: unknown: {service}")
    if query := options.get("--query"):
        print(text(found(query, answer)))


def secret(operation: str, options: dict[str, str]) -> dict[str, object]:
    file = HOME / "secrets" / (options.get("--secret-id") or options["--name"])
    if (operation == "create-secret") == file.exists():
        sys.exit(f"aws: {file.name} exists already, or does not exist")
    deleted = file.with_name(f"{file.name}.deleted")
    if operation == "describe-secret":
        return {"Name": file.name, **({"DeletedDate": deleted.read_text()} if deleted.exists() else {})}
    if operation == "delete-secret":
        deleted.write_text("2026-06-01T12:00:00+00:00")
    elif operation == "restore-secret":
        deleted.unlink(missing_ok=True)
    elif deleted.exists():
        sys.exit("aws: InvalidRequestException: the secret is scheduled for deletion")
    if operation in ("create-secret", "put-secret-value"):
        file.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(options["--secret-binary"].removeprefix("fileb://"), file)
    return {"SecretBinary": base64.b64encode(file.read_bytes()).decode()}


def volume(operation: str, options: dict[str, str]) -> dict[str, object]:
    """Volumes are the lines of one file: ID, state, instance, and the ID of the volume that it replaces. The
    description is what the query of attach-volume.sh selects, for instances have no jmespath."""
    file = HOME / VOLUMES
    rows = [line.split() for line in file.read_text().splitlines()]
    answer: dict[str, object] = {}
    if operation == "describe-volumes":
        name, value = (part.partition("=")[2] for part in options["--filters"].split(","))
        column = {"volume-id": 0, "tag:raftd-replaces": 3}[name]
        return {options["--query"]: [row[:3] for row in rows if row[column] == value]}
    if operation == "create-volume":
        replaces = options["--tag-specifications"].rpartition("raftd-replaces,Value=")[2].rstrip("}]")
        answer["VolumeId"] = SUCCESSOR
        rows.append([SUCCESSOR, "available", "None", replaces])
    else:
        (row,) = (row for row in rows if row[:2] == [options["--volume-id"], "available"])
        row[1:3] = "in-use", options["--instance-id"]
    file.write_text("".join(f"{' '.join(row)}\n" for row in rows))
    return answer


def command(operation: str, options: dict[str, str]) -> dict[str, object]:
    if operation == "get-command-invocation":
        answer: dict[str, object] = json.loads((HOME / options["--command-id"]).read_text())
        return answer
    argv = json.loads((HOME / INSTANCES).read_text())[options["--instance-ids"]]
    (script,) = json.loads(options["--parameters"])["commands"]
    done = subprocess.run([*argv, "sh", "-c", script], capture_output=True, text=True, check=False)
    identity = f"command-{secrets.token_hex(8)}"
    status = "Failed" if done.returncode else "Success"
    answer = {"StandardOutputContent": done.stdout, "StandardErrorContent": done.stderr, "Status": status}
    (HOME / identity).write_text(json.dumps(answer))
    return {"Command": {"CommandId": identity}}


def found(query: str, answer: dict[str, object]) -> object:
    if query in answer:
        return answer[query]
    import jmespath  # what the CLI has, and boto3; instances do without

    return jmespath.search(query, answer)


def text(value: object) -> str:
    """Format a value as `--output text` does."""
    if not isinstance(value, list):
        return str(value)
    return "\n".join("\t".join(map(str, row)) if isinstance(row, list) else str(row) for row in value)


if __name__ == "__main__":
    main(*sys.argv[1:])
