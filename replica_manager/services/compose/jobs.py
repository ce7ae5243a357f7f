"""Converts the services that share the application's image: queue workers, and migrations that run once."""

import graphlib
import posixpath
import re
from dataclasses import replace
from typing import Any, Final

from exec_wrapper.stores.redis.server import DATABASES
from replica_manager.services.compose.document import parse_documents
from replica_manager.services.compose.draft import Draft, option_values, program_name, simple_commands
from replica_manager.services.compose.forms import Service, command_of, mapping, sequence, texts
from replica_manager.services.compose.notes import Notes, Refusal
from replica_manager.services.compose.project import read_text

_RQ_SWITCHES: Final = re.compile(r"-[bsvq]|--(burst|with(out)?-scheduler|verbose|quiet|disable-.*|sentry-debug)")
_QUEUE_VARIABLES: Final = {
    "rq": ("RQ_REDIS_URL", "REDIS_URL"),
    "celery": ("CELERY_BROKER_URL", "CELERY_BROKER", "BROKER_URL", "REDIS_URL"),
    "sidekiq": ("SIDEKIQ_REDIS_URL", "REDIS_URL"),
}


def worker_command(service: Service) -> tuple[str, list[str]] | None:
    """Return the preset and the arguments, if the service's last command is a queue worker."""
    words = [[], *simple_commands(service)][-1]
    for index, program in enumerate(map(posixpath.basename, words)):
        rest = words[index + 1 :]
        if program == "sidekiq" or (program == "celery" and "worker" in rest):
            return program, rest
        if program in ("rqworker", "rqworker-pool"):
            return "rq", rest
        if program in ("rq", "rq.cli") and rest[:1] in (["worker"], ["worker-pool"]):
            return "rq", rest[1:]
    return None


def share_environment(draft: Draft, name: str) -> None:
    """Add a job's variables to the application's, since a description has one environment."""
    own, shared = draft.project.services[name]["environment"], draft.environment
    draft.take(name, "build")
    if different := [key for key in own if shared.get(key, own[key]) != own[key]]:
        problem = f"jobs share the variables of {draft.application}; give {', '.join(different)} one value everywhere"
        draft.notes.add("refused", name, "environment", problem)
    if added := {key: value for key, value in own.items() if key not in shared}:
        draft.notes.add("check", name, "environment", f"{draft.application} now also gets {', '.join(added)}")
        shared.update(added)


def unfit_workers(draft: Draft, names: list[str], has_redis: bool) -> dict[str, str]:
    """Return the workers that cannot become a `[[worker]]`, each with the cause. The draft stays as it is."""
    causes, shared = {}, draft.environment
    for name in names:
        description: dict[str, Any] = {"redis": {}} if has_redis else {}
        trial = replace(draft, notes=Notes(), description=description, environment=dict(shared), used=set())
        share_environment(trial, name)
        with trial.notes.at(name, "command"):
            convert_worker(trial, name)
        if refusals := trial.notes.of("refused"):
            causes[name] = refusals[0].text.partition(";")[0]
        else:
            shared = trial.environment
    return causes


def convert_migrations(draft: Draft, names: list[str]) -> None:
    """Add the commands of services that run once, in the order of `depends_on`."""
    services, application = draft.project.services, draft.project.services[draft.application]
    graph = {name: services[name].get("depends_on", {}) for name in (*names, draft.application)}
    try:
        order = [name for name in graphlib.TopologicalSorter(graph).static_order() if name in names]
    except graphlib.CycleError as error:
        draft.notes.add("refused", error.args[1][0], "depends_on", "services wait for each other; remove one entry")
        return
    for name in order:
        for key in ("user", "working_dir"):
            if draft.take(name, key) != application.get(key):
                draft.notes.add("refused", name, key, f"a migration runs like {draft.application}; give both one value")
        if draft.application in draft.take(name, "depends_on", {}):
            draft.notes.add("check", name, "depends_on", f"it now runs before {draft.application} starts")
        with draft.notes.at(name, "command"):
            words = draft.passwords.hide_in_command(_migration(draft, name, application))
            draft.description["container"].setdefault("migrate", []).append(words)
            draft.notes.add("converted", name, "", "`migrate` in [container]")


def _migration(draft: Draft, name: str, application: Service) -> list[str]:
    """Return the command of a service that runs once, as it is passed to the application's entry point."""
    service = draft.project.services[name]
    words: list[str] = service.get("command", [])
    if service.get("entrypoint") != application.get("entrypoint"):
        if application.get("entrypoint"):
            raise Refusal(f"is passed to the entry point of {draft.application}; give both the same `entrypoint`")
        draft.notes.add(
            "check", name, "entrypoint", "the image's entry point, if any, must run the command it is given"
        )
        words = command_of(service)
    elif words and draft.description["container"].get("entrypoint") == []:  # It may have moved into the command.
        words = command_of(service)
    if not words:
        raise Refusal(f"a service that runs once needs a command of its own; add one, or add --without {name}")
    return words


def convert_worker(draft: Draft, name: str) -> None:
    """Add a `[[worker]]`."""
    service = draft.project.services[name]
    found = worker_command(service)
    assert found is not None
    preset, words = found
    user, directory = draft.take(name, "user"), draft.take(name, "working_dir", "")
    if "redis" not in draft.description:
        raise Refusal("a worker takes its jobs from Redis; add a Redis service, and make it the broker")
    database = _queue_database(draft, name, preset, words)
    *before, _ = simple_commands(service)
    changes = [command[-1] for command in before if command[0] == "cd"] + option_values(words, "--workdir")
    directory = posixpath.join(directory, *changes)
    if directory and not directory.startswith("/"):
        raise Refusal("changes to a relative directory; set `working_dir` instead")
    if skipped := [command[0] for command in before if command[0] not in ("cd", "sleep", "echo", "set")]:
        draft.notes.add(
            "check", name, "command", f"only the worker runs, without the {len(skipped)} commands before it"
        )
    app, queues = {"rq": _rq, "celery": _celery, "sidekiq": _sidekiq}[preset](draft, name, words)
    others = [other for other in draft.description.get("worker", []) if other["preset"] == preset]
    others = [other for other in others if other.get("database", 0) == database]
    if not queues and preset != "rq":
        draft.notes.add(
            "check", name, "command", "names no queue; add all but the default one to `queues` in [[worker]]"
        )
    # Keep only the queues that no earlier worker of this preset and database serves.
    wanted = dict.fromkeys(queues or ["celery" if preset == "celery" else "default"])
    if not (queues := [queue for queue in wanted if all(queue not in other["queues"] for other in others)]):
        draft.notes.add("dropped", name, "", "another worker has its queues, and jobs run one at a time")
        return
    worker: dict[str, Any] = {"name": program_name(name), "preset": preset}
    worker |= {"app": app, "queues": queues, "user": user, "directory": directory and posixpath.normpath(directory)}
    worker["database"] = database
    draft.append("worker", {key: value for key, value in worker.items() if value})
    draft.notes.add(
        "converted", name, "", f"[[worker]] for {', '.join(queues)}; other options of its command are dropped"
    )


def _queue_database(draft: Draft, name: str, preset: str, words: list[str]) -> int:
    """Return the number of the Redis database that has a worker's queues. May add CELERY_BROKER_URL to the draft."""
    options = {"rq": ("-u", "--url"), "celery": ("-b", "--broker"), "sidekiq": ()}[preset]
    urls = [(options[1], url) for url in option_values(words, *options)[-1:]]
    urls += [(key, draft.environment[key]) for key in _QUEUE_VARIABLES[preset] if draft.environment.get(key)]
    source, url = urls[0] if urls else ("", "redis://")
    database = _database_in(source, url)
    if preset == "rq":  # Its runner connects to this server.
        _database_in("REDIS_URL", draft.environment.get("REDIS_URL") or url)
    if source == "--broker":
        shared = draft.environment.setdefault("CELERY_BROKER_URL", url)
        if _database_in("CELERY_BROKER_URL", shared) != database:
            raise Refusal("all Celery workers share CELERY_BROKER_URL; give it and each --broker the same database")
    if source not in (*options, "RQ_REDIS_URL", "CELERY_BROKER_URL"):  # The application's code decides.
        advice = f"takes jobs from database {database} of Redis; if they are in another, set `database` in [[worker]]"
        draft.notes.add("check", name, "command", advice)
    return database


def _database_in(source: str, url: str) -> int:
    """Return the database in a Redis URL: that of `?db=`, or else of the path, or else 0. `source` names the URL."""
    found = re.fullmatch(r"redis://(?:.*@)?[^/?]*/?([0-9]{0,9})/*(\?.*)?", url)
    database = int([*re.findall(r"[?&]db=([0-9]{1,9})", found[2] or ""), found[1] or 0][0]) if found else DATABASES
    if database >= DATABASES:
        raise Refusal(f"queues must be in Redis; give {source} the form redis://HOST/N, with N below {DATABASES}")
    return database


def _rq(draft: Draft, name: str, words: list[str]) -> tuple[str, list[str]]:
    """Return the worker's `app` and its queues, as `_celery` and `_sidekiq` do. Each may add variables to the draft."""
    if option_values(words, "-S", "--serializer", "-j", "--job-class", "--queue-class"):
        raise Refusal("jobs must use RQ's default serializer and classes; remove the option, also in the application")
    if set(option_values(words, "-P", "--path")) - {"."}:
        raise Refusal("has --path; set PYTHONPATH or `working_dir` instead")
    queues, remaining = [], iter(words)
    for word in remaining:
        if not word.startswith("-"):
            queues.append(word)
        elif re.fullmatch(r"-\w|--[\w-]+", word) and not _RQ_SWITCHES.fullmatch(word):
            next(remaining, "")  # Skip the value of this option.
    modules = option_values(words, "-c", "--config")
    if modules and not queues:
        raise Refusal("takes its queues from a module; list them at the end of the command")
    if "manage.py" in " ".join(command_of(draft.project.services[name])):
        pattern = r"""DJANGO_SETTINGS_MODULE["'],\s*["']([\w.]+)"""
        for module in option_values(words, "--settings") + re.findall(pattern, _source(draft, "manage.py")):
            draft.environment.setdefault("DJANGO_SETTINGS_MODULE", module)
        if "DJANGO_SETTINGS_MODULE" not in draft.environment:
            raise Refusal("jobs run without manage.py; set DJANGO_SETTINGS_MODULE in `environment`")
    return "".join(modules[-1:]), queues


def _celery(draft: Draft, name: str, words: list[str]) -> tuple[str, list[str]]:
    if "-B" in words or "--beat" in words:
        raise Refusal("also runs a scheduler; remove --beat or -B, and run `celery beat` as a service without `ports`")
    if not (app := [draft.environment.get("CELERY_APP", ""), *option_values(words, "-A", "--app")][-1]):
        raise Refusal("does not name Celery's application; add --app")
    for module in option_values(words, "--config"):
        draft.environment.setdefault("CELERY_CONFIG_MODULE", module)
    if option_values(words, "-I", "--include"):
        raise Refusal("has --include; list those modules in the `include` of Celery's application instead")
    return app, re.findall(r"[^,\s]+", ",".join(option_values(words, "-Q", "--queues")))


def _sidekiq(draft: Draft, name: str, words: list[str]) -> tuple[str, list[str]]:
    queues = [option.partition(",")[0] for option in option_values(words, "-q", "--queue")]
    for stage in option_values(words, "-e", "--environment"):
        draft.environment.setdefault("RAILS_ENV", stage)
    # If the command names no queues, read Sidekiq's settings. Queues that an ERB template computes stay unknown.
    source = _source(draft, ["config/sidekiq.yml", *option_values(words, "-C", "--config")][-1])
    with Notes().at("", ""):  # Without queues, the operator is asked for them.
        for settings in map(mapping, [] if queues else parse_documents(re.sub("<%.{0,1000}?%>", "ERB", source))):
            stage = draft.environment.get("RAILS_ENV", "production")
            settings |= mapping(settings.get(stage) or settings.get(f":{stage}"))
            listed = sequence(settings.get(":queues") or settings.get("queues"))
            queues = [] if "ERB" in str(listed) else [queue for item in listed for queue in texts(item)[:1]]
    app = "".join(option_values(words, "-r", "--require")[-1:])
    return app if not app or app.endswith(".rb") else f"{app}/config/environment.rb", queues


def _source(draft: Draft, path: str) -> str:
    """Return a file of the application's build context; empty if there is no such file."""
    build, files = draft.project.services[draft.application].get("build"), draft.project.files
    return read_text(files, found) if build and files.is_file(found := f"{build['context']}/{path}") else ""
