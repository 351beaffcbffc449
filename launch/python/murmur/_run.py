"""A peer as a process, and the files in which it tells what it does."""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast, overload

from ._binary import binary
from ._command import (
    AnyPath,
    Failed,
    Repaired,
    StoppedEarly,
    _call,
    _path,
    _plain,
    _run_file,
    _unmet_requests,
    _warn,
    _words,
)
from ._history import history
from ._slots import has_slots, newest_slot
from ._tokenizer import unused_rows
from .events import Event
from .options import Eval, Export, Generate, Join, New, Propose, Train, Unpack, Vote
from .reports import Amendments, Evaluation, Generation, PassedAmendment, Round, Status

# Seconds after which a peer that somebody else started counts as gone.
_PATIENCE = 25.0


class Run:
    """A peer of a run. In a `with` block, it leaves the run when the block ends or the script dies; else it goes on until `stop`."""

    def __init__(self, dir: AnyPath, process: subprocess.Popen[bytes] | None = None) -> None:
        self._dir = _path(dir)
        self._process = process
        # What the directory and the log hold before this time and this offset comes from earlier processes.
        self._began, self._log_offset = 0.0, 0
        self._started_in: Path | None = None
        self._watchdog: subprocess.Popen[bytes] | None = None
        self._last_round: int | None = None
        self._was_stopped = False
        # Whether the script has learned how the process has ended.
        self._knows_end = False
        self._warnings: set[str] = set()

    @property
    def dir(self) -> Path:
        """The peer's directory. With `meet`, it is the slot that the task has at present."""
        return self._present_dir()

    @dir.setter
    def dir(self, dir: AnyPath) -> None:
        self._dir = _path(dir)

    def __fspath__(self) -> str:
        return str(self.dir)

    def _present_dir(self) -> Path:
        return self._dir

    def _output(self) -> str:
        try:
            return _log(self.dir).read_bytes()[self._log_offset :].decode(errors="replace")
        except FileNotFoundError:
            return ""

    def _own_dir(self, timeout: float = 3600) -> Path:
        """Returns the directory once it has no status of another process. Raises `Failed` if the peer fails to start."""
        deadline = time.monotonic() + timeout
        while self._process is not None and (dir := self.dir) != self._started_in:
            code, is_own = self._process.poll(), _wrote_status(self._process.pid, self._began, dir)
            if is_own or code == 0:
                self._started_in = dir
                self._warn_of_unmet_requests()
            elif code is not None:
                self._must_run()
            elif is_own is None:
                break
            elif time.monotonic() > deadline:
                raise Failed(1, f"the peer in {dir} has not started within {timeout} s. Its output:\n{self._output()}")
            else:
                time.sleep(0.1)
        return self.dir

    def _warn_once(self, message: str, category: type[Warning] = UserWarning) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            _warn(message, category)

    def _warn_of_unmet_requests(self) -> None:
        for line in _unmet_requests(self._output()):
            self._warn_once(line)

    def _warn_of_process(self) -> None:
        """Warns of all that this object's process has left undone. A script need not call `finish` to hear of a failure."""
        if self._process is None:
            return
        self._warn_of_unmet_requests()
        if self._knows_end or self._was_stopped or (code := self._process.poll()) is None:
            return
        self._knows_end = True
        if code == 0:
            self._warn_if_unfinished()
            return
        how = f"was killed by signal {-code}, perhaps for lack of memory" if code < 0 else f"has ended with exit code {code}"
        last_line = "".join(self._output().strip().splitlines()[-1:])
        _warn(f"the peer in {self._dir} {how}, so its model is unfinished. Its last output: {last_line}", StoppedEarly)

    def _warn_of_deviations(self) -> None:
        """Warns of all that makes a result differ from the one that the script has asked for."""
        self._warn_of_process()
        for repair in self.repairs() if self.dir.is_dir() else []:
            changes = "".join(f", {one['key']} from {one['old']} to {one['new']}" for one in repair["changes"])
            self._warn_once(f"self-repair has changed the run in {self.dir}: a rollback in round {repair['round']}{changes}", Repaired)

    def __enter__(self) -> Run:
        # A task has a pipe, by which it ends with this process anyway.
        if self._process is not None and self._process.stdin is None and self._watchdog is None and self.is_running():
            script = str(Path(__file__).with_name("_watchdog.py"))
            args = [sys.executable, "-I", "-S", script, str(os.getpid()), str(self._process.pid)]
            self._watchdog = subprocess.Popen(args, stdin=subprocess.DEVNULL, start_new_session=True)
        return self

    def __exit__(self, kind: object = None, *_: object) -> None:
        if self._process is not None:
            self.stop()
        if kind is None:
            self._warn_of_process()

    def is_running(self) -> bool:
        """Whether this object's process runs. For a peer that somebody else started, it is False."""
        return self._process is not None and self._process.poll() is None

    def status(self) -> Status:
        """Returns what `murmur status --json` prints: round, loss, members, points, health."""
        return cast(Status, json.loads(_call("status", "--json", "--dir", str(self._own_dir()))))

    def ticket(self, timeout: float = 600) -> str:
        """Returns a ticket for others to join with. Waits up to `timeout` seconds until the peer can be reached."""
        deadline, absence = time.monotonic() + timeout, _Absence()
        while True:
            try:
                return _call("ticket", "--dir", str(self._own_dir(timeout))).strip()
            except Failed as error:
                self._must_run()
                # If somebody else started the peer, code 2 means that it has stopped or trains alone.
                if self._process is None and error.code == 2:
                    raise
                if time.monotonic() > deadline or self._is_gone(absence):
                    raise
                time.sleep(0.2)

    def events(self, follow: bool = True) -> Iterator[Event]:
        """Yields all events so far. With `follow`, then waits for new events and yields them until the peer stops or dies.

        With `follow`, warns with `StoppedEarly` if the peer has died or failed."""
        absence = _Absence()
        while not (path := self._own_dir() / "events.jsonl").exists():
            if self._is_shared() and (not follow or any(self.dir.glob("peers/*/status.json"))):
                yield from self._events_of_slots(follow)
                return
            if not follow:
                return
            self._must_run()
            if self._is_gone(absence):
                raise Failed(1, f"the peer in {self.dir} has stopped before its first event")
            time.sleep(0.1)
        inode, offset, last, has_stopped = 0, 0, b"", False
        while True:
            is_over = not follow or self._is_gone(absence)
            if (present := self.dir / "events.jsonl").exists():
                path = present
            with path.open("rb") as file:
                # The peer replaces a long log by its newer half, which repeats lines that were read before.
                is_same = os.fstat(file.fileno()).st_ino == inode
                inode = os.fstat(file.fileno()).st_ino
                file.seek(offset if is_same else 0)
                text = file.read()
                text = text[: text.rfind(b"\n") + 1]
                offset = (offset if is_same else 0) + len(text)
            lines = text.splitlines()
            if not is_same and last in lines:
                lines = lines[lines.index(last) + 1 :]
            for last in lines:
                try:
                    event = json.loads(last)
                except ValueError:
                    continue  # A crash can cut a line short.
                has_stopped = event["ev"] == "stopped"
                yield event
            if is_over or (self._process is None and has_stopped):
                break
            time.sleep(0.2)
        if follow and self._process is None and not has_stopped:
            self._warn_once(f"the peer in {self.dir} has died without stopping, so its model is unfinished", StoppedEarly)
        elif follow:
            self._warn_of_process()

    def _is_shared(self) -> bool:
        return self._process is None and has_slots(self.dir)

    def _events_of_slots(self, follow: bool) -> Iterator[Event]:
        """Yields the events of the newest slot. If its task ends before the others, goes on with the later events of another."""
        slot, is_running = newest_slot(self.dir)[0], True
        since, last_round = 0.0, -1
        while is_running:
            last_time, told_round = since, last_round
            for event in Run(slot).events(follow):
                if event["t"] <= since or (event["ev"] == "round_decided" and event["round"] <= told_round):
                    continue
                if event["ev"] == "round_decided":
                    last_round = event["round"]
                last_time = event["t"]
                yield event
            if not follow:
                return
            # The task needs a moment to end after its last event.
            time.sleep(1)
            since, (slot, is_running) = last_time, newest_slot(self.dir)

    def history(self, start: bool = False) -> list[Round]:
        """Returns one row for each round that has led to the present model, as `pandas.DataFrame` takes them.

        Rounds that a rollback or another branch has discarded are left out. With `start`, the first row is round 0, which has
        the held-out loss before training. Warns if this peer's log lacks rounds."""
        rows, missing_tokens = history(list(self.events(follow=False)), self.amendments()["passed"], start)
        if missing_tokens:
            self._warn_once(
                f"the history in {self.dir} lacks rounds with {missing_tokens} tokens: "
                "this peer was away, or has dropped the older half of a long log"
            )
        self._warn_of_deviations()
        return rows

    def repairs(self) -> list[PassedAmendment]:
        """Returns the amendments with which self-repair has changed the run, oldest first."""
        return [one for one in self.amendments()["passed"] if one["restore"] and one["reason"].startswith("self-repair")]

    def wait(self, *until: str, timeout: float = 3600) -> Status:
        """Waits until all conditions hold, such as `round>=10`, `loss<2.5` or `members>=3`, and returns the status.

        Raises `Failed` if the time is over or the peer ends first."""
        conditions = [word for condition in until for word in ("--until", condition)]
        deadline = time.monotonic() + timeout
        dir = self._own_dir(timeout)
        left = min(timeout, max(round(deadline - time.monotonic(), 1), 0.1))
        args = [binary(), "wait", "--dir", str(dir), "--timeout", str(left), *conditions]
        with subprocess.Popen(args, stderr=subprocess.PIPE, text=True) as waiting:
            try:
                while True:
                    has_ended = self._process is not None and not self.is_running()
                    try:
                        _, message = waiting.communicate(timeout=2)
                        break
                    except subprocess.TimeoutExpired:
                        pass
                    if self.dir != dir:
                        waiting.kill()
                        return self.wait(*until, timeout=max(deadline - time.monotonic(), 1))
                    if has_ended:
                        self._must_run()
            finally:
                waiting.kill()
        if waiting.returncode:
            raise Failed(waiting.returncode, message)
        self._warn_of_deviations()
        return self.status()

    def propose(
        self, set: Mapping[str, Any] | None = None, restore: int | None = None, *, reason: str, **options: Unpack[Propose]
    ) -> str:
        """Proposes an amendment without asking, and returns its id: `murmur propose`.

        `set` has new settings, such as `{"training.optimizer.lr": 0.002}`. `restore` is the round whose model the run goes back
        to. Prints the consequences to stderr. Raises `Failed` with the cause if the amendment is refused."""
        words = _words({"set": set, "restore": restore, "reason": reason, **options}, "propose")
        printed = _call("propose", "--yes", "--json", "--dir", str(self._own_dir()), *words, is_heard=True)
        return cast(str, json.loads(printed)["id"])

    def vote(self, id: str, yes: bool = True, **options: Unpack[Vote]) -> None:
        """Votes on an open amendment: `murmur vote`. The vote is final."""
        # Otherwise the text "no" would count as yes.
        if not isinstance(_plain(yes), bool):
            raise TypeError(f"yes must be True or False, not {yes!r}")
        _call("vote", "--json", "--dir", str(self._own_dir()), *_words(options, "vote"), "--", id, "yes" if yes else "no")

    def withdraw(self, id: str, **options: Unpack[Vote]) -> None:
        """Withdraws an open amendment of which this peer is the author."""
        _call("vote", "--json", "--dir", str(self._own_dir()), *_words(options, "vote"), "--", id, "withdraw")

    def amendments(self) -> Amendments:
        """Returns the peer's `amendments.json`. Its lists `open` and `passed` are empty until the peer has started."""
        dir = newest_slot(self.dir)[0] if self._is_shared() else self._own_dir()
        try:
            return cast(Amendments, json.loads((dir / "amendments.json").read_bytes()))
        except FileNotFoundError:
            if self._process is None and not self.dir.is_dir():
                raise
            return cast(Amendments, {"open": [], "passed": []})

    def stop(self, timeout: float = 90) -> None:
        """Leaves the run in good order, as Ctrl-C does. A peer from `open` must run on this machine."""
        # A second signal would end the peer before it has saved.
        if self._watchdog is not None:
            self._watchdog.kill()
            self._watchdog.wait()
        if self._process is None:
            self._stop_opened(timeout)
        elif self.is_running():
            self._was_stopped = True
            self._process.send_signal(signal.SIGINT)
            try:
                self._process.wait(timeout)
            except subprocess.TimeoutExpired:
                # The peer's command line may contain the ticket of a private run.
                raise subprocess.TimeoutExpired("murmur", timeout) from None

    def _stop_opened(self, timeout: float) -> None:
        pid = _local_peer(self.dir)
        if pid is None:
            with contextlib.suppress(Failed):
                if self.status()["running"]:
                    _warn(f"the peer in {self.dir} goes on, because it runs elsewhere or as another user; stop it there")
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGINT)
        deadline = time.monotonic() + timeout
        # This link vanishes when the process ends, even before its parent has noticed.
        while os.path.exists(f"/proc/{pid}/exe"):
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("murmur", timeout)
            time.sleep(0.1)

    def finish(self) -> None:
        """Waits until this object's process ends: after `rounds`, or at the end of the run.

        A validator that serves members that have missed the end goes on running, and the call returns at the run's end.
        Raises `Failed` if the peer fails, or with code 143 if a task with `meet` was stopped early. The code is 4 if
        the model is ruined, or if the run has paused because it could not repair the model; the peer may then still run.
        Warns with `StoppedEarly` if a signal has stopped any other peer before it was done, and with `Repaired` after a repair."""
        while self._process is not None and self.is_running():
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(1)
            self._must_not_wait_for_repair()
            if self._serves_after_end():
                self._warn_of_deviations()
                return
        if self._process is not None and self._process.wait():
            self._must_run()
        if self._process is not None:
            self._own_dir()
            self._knows_end = True
            self._warn_if_unfinished()
            self._warn_of_deviations()

    def _warn_if_unfinished(self) -> None:
        # A task reports an early stop by its exit code.
        if self._was_stopped or isinstance(self, _Task):
            return
        with contextlib.suppress(Failed):
            status = self.status()
            if "ended" in status or (self._last_round is not None and status["round"] >= int(self._last_round)):
                return
        _warn(f"the peer in {self.dir} was stopped early, so its model is unfinished; the same call continues", StoppedEarly)

    def eval(self, text: str | None = None, **options: Unpack[Eval]) -> Evaluation:
        """Measures the last saved model on `text`, or else on held-out text, and returns what `murmur eval --json` prints."""
        return cast(Evaluation, self._infer("eval", text, options))

    # A string is an iterable of strings, too.
    @overload
    def generate(self, prompt: str | None = None, **options: Unpack[Generate]) -> Generation: ...  # type: ignore[overload-overlap]

    @overload
    def generate(self, prompt: Iterable[str], **options: Unpack[Generate]) -> list[Generation]: ...

    @overload
    def generate(self, *, prompts: AnyPath, **options: Unpack[Generate]) -> list[Generation]: ...

    def generate(
        self, prompt: str | Iterable[str] | None = None, *, prompts: AnyPath | None = None, **options: Unpack[Generate]
    ) -> Generation | list[Generation]:
        """Continues a prompt with the last saved model, and returns what `murmur generate --json` prints.

        A list of prompts, or a file of `prompts`, gives a list of results. The model is loaded once, and answers in batches."""
        if prompt is None or isinstance(prompt, str):
            found = self._infer("generate", prompt, {**options, "prompts": prompts})
            return cast("Generation | list[Generation]", found if prompts is None else found["generations"])
        if prompts is not None:
            raise TypeError("give a list of prompts or the file `prompts`, but not both")
        lines = [json.dumps(one) + "\n" for one in prompt]
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "prompts.jsonl"
            file.write_text("".join(lines))
            return self.generate(prompts=file, **options) if lines else []

    def _infer(self, command: str, text: str | None, options: Mapping[str, Any]) -> Any:
        self._warn_of_deviations()
        texts = [] if text is None else ["--", text]
        return json.loads(_call(command, "--json", "--dir", str(self._own_dir()), *_words(options, command), *texts))

    def export(self, out: AnyPath, **options: Unpack[Export]) -> Path:
        """Writes the last saved model as a Hugging Face folder, or with `gguf=True` for llama.cpp and Ollama: `murmur export`."""
        folder = _path(out)
        self._warn_of_deviations()
        # An export warns of each way in which a client differs from training, and of a model that is not the newest.
        _call("export", "--dir", str(self._own_dir()), *_words(options, "export"), "--", str(folder), is_heard=True)
        return folder

    def load(self, **options: Any) -> tuple[Any, Any]:
        """Returns the last saved model and its tokenizer, loaded with transformers (`murmur-train[hf]`)."""
        from transformers import AutoModelForCausalLM, AutoTokenizer

        # The model may keep its file open, and NFS does not remove the folder of an open file.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            model = self.export(Path(folder) / "model")
            return AutoModelForCausalLM.from_pretrained(model, **options), AutoTokenizer.from_pretrained(model)

    def load_into(self, model: Any) -> None:
        """Copies the last saved weights into a module like the one that `model=` has named."""
        from ._capture import load_into

        with tempfile.TemporaryDirectory() as folder:
            load_into(model, self.export(Path(folder) / "model"))

    def _is_gone(self, absence: _Absence) -> bool:
        return absence.is_long(self.dir) if self._process is None else not self.is_running()

    def _must_not_wait_for_repair(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            if self.is_running() and b'"repair_failed"' in (self.dir / "status.json").read_bytes():
                status = self.status()
                is_left = status["amendments"]["paused"] and not status["amendments"]["open"]
                if is_left and status["health"]["cause"] == "repair_failed":
                    raise Failed(4, status["health"]["text"])

    def _serves_after_end(self) -> bool:
        try:
            end = json.loads((self.dir / "ended.json").read_bytes())
        except FileNotFoundError:
            return False
        serves = "serves_until" in end and self.is_running()
        if serves and "ruin" in end:
            raise Failed(4, end["ruin"])
        return serves

    def _must_run(self) -> None:
        if self._process is not None and not self.is_running():
            self._knows_end = True
            raise Failed(self._process.returncode, self._output())


class _Absence:
    """Measures for how long a peer has been gone from a directory that it has used."""

    def __init__(self) -> None:
        self._seen, self._written = time.monotonic(), 0.0

    def is_long(self, dir: Path) -> bool:
        before = self._written
        # A new status shows a peer whose lock this machine cannot see.
        with contextlib.suppress(OSError):
            self._written = (dir / "status.json").stat().st_mtime
        try:
            with (dir / "lock").open("rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            is_gone = self._written == before
        except FileNotFoundError:
            # The peer has not started yet, unless its directory was deleted.
            is_gone = self._written > 0 and not dir.exists()
        except OSError:
            is_gone = False
        if not is_gone:
            self._seen = time.monotonic()
        return time.monotonic() - self._seen > _PATIENCE


class _Task(Run):
    """A peer that was started with `meet`. Its output names its slot, unless it was given a directory."""

    def __init__(self, dir: Path | None, folder: Path, log: Path, process: subprocess.Popen[bytes]) -> None:
        super().__init__(dir or folder, process)
        self._has_slot, self._folder, self._log, self._read = dir is None, folder, log, 0

    def _present_dir(self) -> Path:
        while self._has_slot:
            is_running = self.is_running()
            with self._log.open("rb") as log:
                log.seek(self._read)
                text = log.read()
            self._read += text.rfind(b"\n") + 1
            for slot in re.findall(rb"^This task has slot (\d+) of ", text, re.MULTILINE):
                self._dir = self._folder / "peers" / slot.decode()
            if self._dir != self._folder:
                break
            if not is_running:
                self._must_run()
            time.sleep(0.1)
        return self._dir

    def _output(self) -> str:
        return self._log.read_text(errors="replace")


def _wrote_status(pid: int, began: float, dir: Path) -> bool | None:
    """Returns whether a process has written the status in `dir` since `began`, or None if there is no status."""
    try:
        status = json.loads((dir / "status.json").read_bytes())
    except (OSError, ValueError):
        return None
    writers = [status["pid"]]
    # If MURMUR_BINARY is a script, the peer may be another process of its session.
    with contextlib.suppress(OSError):
        writers.append(os.getsid(status["pid"]))
    return pid in writers and status["updated"] >= began


def _local_peer(dir: Path) -> int | None:
    """Returns the id of the process that uses `dir`. The id in the lock may be outdated, or one of another machine."""
    with contextlib.suppress(OSError, ValueError):
        pid = int((dir / "lock").read_text())
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if descriptor.samefile(dir / "lock"):
                    return pid
    return None


def _log(dir: Path) -> Path:
    """Returns the file for the peer's output. It lies beside the directory, which has to be empty for a new run."""
    return dir.with_name(f"{dir.name}.log")


def _remove_old_logs(logs: Path, keep: int = 1000) -> None:
    """Removes all but the newest logs. A running task has a lock on its log, which stays."""
    # Other tasks remove logs at the same time. What stays is removed at a later start.
    with contextlib.suppress(OSError):
        for path in sorted(logs.glob("*.log"), key=os.path.getmtime)[:-keep]:
            with contextlib.suppress(OSError), path.open("r+b") as log:
                fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path.unlink()


def _start_task(args: list[str], dir: Path | None, folder: Path) -> Run:
    """Starts a peer that ends with this process. Otherwise it would keep its slot and its GPU when an engine kills the task."""
    logs = folder / "logs"
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
        logs.mkdir(0o700, exist_ok=True)
        log, name = tempfile.mkstemp(".log", f"{os.uname().nodename}-", logs)
    except OSError as error:
        raise Failed(2, f"meet={folder}: {error}; name a folder that all tasks can write to") from None
    env = {**os.environ, "MURMUR_ENDS_WITH_STDIN": "1"}
    env.pop("MURMUR_DIR", None)
    args += _words({"dir": dir})
    _remove_old_logs(logs)
    with os.fdopen(log, "ab") as out:
        with contextlib.suppress(OSError):
            fcntl.flock(out, fcntl.LOCK_EX | fcntl.LOCK_NB)
        process = subprocess.Popen(args, stdin=subprocess.PIPE, stdout=out, stderr=out, env=env, start_new_session=True)
    return _Task(dir, folder, Path(name), process)


def capture(
    model: Any,
    folder: AnyPath,
    *,
    seq_len: int,
    micro_batch: int = 1,
    loss: Callable[..., Any] | None = None,
    logits: Callable[..., Any] | None = None,
    groups: Mapping[str, str] | None = None,
    tokenizer: Any = None,
) -> dict[str, Any]:
    """Writes a PyTorch module as plain data into the new `folder`, which a run file can name as `model.from`.

    The model then takes exactly `micro_batch` sequences of `seq_len` tokens at once. `logits(model, inputs)` returns
    [sequences, seq_len, tokens]; by default it calls the model. `loss(model, inputs, targets, noise)` returns a mean; by
    default the cross-entropy of the next token. A target of -100 has no loss, and `noise` is uniform in [0, 1). `groups`
    moves parameters to another group of the optimizer, such as `{"*.router.weight": "vector"}`. `tokenizer` is one of
    transformers, and is saved with the model.

    Returns `parameters`, `tokens`, `flops_per_token`, `has_choices`, the names in the `groups`, and the relative `distance`
    between Murmur's gradient and PyTorch's. `bf16_failure` is None, or says why the model cannot train in bf16. `cards` has
    the memory and the smallest card that a `new` model and `fine_tuning` need, which this function also prints to stderr.

    Raises `Failed` with a line of your code if Murmur cannot train the module. Warns of likely mistakes, such as a model
    that sees later tokens."""
    from . import _capture

    return _capture.capture(model, _path(folder), (micro_batch, seq_len), loss, logits, groups or {}, tokenizer)


def _with_model(run: str | None, folder: Callable[[], Path], options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Captures the option `model`, if there is one, and returns the options that name its folder instead."""
    rest = dict(options)
    names = ("model", "loss", "logits", "groups", "tokenizer")
    own = {name: value for name in names if (value := rest.pop(name, None)) is not None}
    if not own:
        return rest
    if "model" not in own or run is None:
        raise Failed(2, f"{', '.join(own)}: give these options to `new` or `train`, together with a module as `model`")
    sets = list(_words({"set": rest.get("set")}))
    if isinstance(own.get("tokenizer"), (str, os.PathLike)):
        name = os.path.expanduser(own.pop("tokenizer"))
        # The program would look for a relative path beside the run file.
        is_path = name not in ("bytes", "gpt2") and os.path.exists(name)
        sets += _words({"set": {"tokenizer": os.path.abspath(name) if is_path else name}})
    shape, place = json.loads(_call("graph", "shape", *sets, "--", run)), folder().absolute()
    if (place / "graph.json").is_file():
        shutil.rmtree(place)
    report = capture(folder=place, seq_len=shape["seq_len"], micro_batch=shape["micro_batch"], **own)
    with contextlib.suppress(OSError):
        place.chmod(0o700)
    if (failure := report["bf16_failure"]) and shape["precision"] == "bf16":
        raise Failed(2, f'{failure}. This happens only in bf16: call `.float()` on its tensors, or set precision = "fp32"')
    if "tokenizer" in own:
        sets += _words({"set": {"tokenizer": place}})
    elif "tokens" in shape:
        for doubt in unused_rows(shape["tokens"], report["tokens"]):
            _warn(doubt)
    named = f"model={{ from = {json.dumps(str(place), ensure_ascii=False)} }}"
    return rest | {"set": [*(one.removeprefix("--set=") for one in sets), named]}


def _temporary_folder() -> Path:
    """Returns a folder that lasts as long as this process."""
    folder = tempfile.mkdtemp(prefix="murmur-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder, "model")


def _start(command: str, what: str | None, dir: AnyPath | None, options: Mapping[str, Any]) -> Run:
    run_file = None if command == "join" else what
    if isinstance(sets := options.get("set"), Mapping):
        for key, value in sets.items():
            if value is None and key != "training.end_tokens":
                raise Failed(2, f"set: {key} cannot be None; give it a value, or leave it out")
    began = time.time()
    if options.get("meet") not in (None, False):
        options = _with_model(run_file, _temporary_folder, options)
        folder = _path(options["meet"])
        words = _words({**options, "meet": folder}, command)
        own = None if dir is None else _path(dir)
        run = _start_task([binary(), command, *([what] if what else []), *words], own, folder)
        run._began = began
        return run
    place = _path(dir) if dir is not None else Path(tempfile.mkdtemp(prefix="murmur-", dir=Path.home())) / "peer"
    place.parent.mkdir(parents=True, exist_ok=True)
    options = _with_model(run_file, lambda: place.with_name(f"{place.name}.model"), options)
    args = [binary(), command, *([what] if what else []), "--dir", str(place), *_words(options, command)]
    with os.fdopen(os.open(_log(place), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab") as log:
        # The output has the run's ticket. Some mounted volumes have fixed permissions.
        with contextlib.suppress(OSError):
            os.fchmod(log.fileno(), 0o600)
        offset = log.tell()
        # The peer gets a session of its own. Otherwise Ctrl-C would reach it twice: from the terminal and from `stop`.
        run = Run(place, subprocess.Popen(args, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True))
    run._began, run._log_offset = began, offset
    run._last_round = options.get("rounds") or None
    return run


def new(run: AnyPath, dir: AnyPath | None = None, **options: Unpack[New]) -> Run:
    """Creates a run and trains in it: `murmur new`.

    `run` is a run file, the text that `init` returns, or the name of a built-in file, such as "small".
    Options are those of the command, with underscores:
    `set={"timing.train_secs": 10}`, `rounds=20`, `threads=4`. Without `dir`, the peer's files go into a new folder in the
    home directory. With `wait_for=N`, the call returns at once, and the run trains when N members are ready, including this one.

    With `model=MODULE`, the run trains this PyTorch module from its present weights, instead of the run file's model. `loss`,
    `logits` and `groups` are those of `capture`, which writes its folder beside `dir`. `tokenizer` replaces the run file's:
    one of transformers, a path, or a name such as "gpt2".

    With `meet=FOLDER`, copies of this call find each other through a shared folder, which also gets their files and logs.
    Such a peer ends with the Python process."""
    return _start("new", _run_file(run), dir, options)


def join(ticket: str | None = None, dir: AnyPath | None = None, **options: Unpack[Join]) -> Run:
    """Joins a run, or continues in `dir`: `murmur join`. Options as for `new`."""
    return _start("join", ticket, dir, options)


def train(run: AnyPath, dir: AnyPath | None = None, **options: Unpack[Train]) -> Run:
    """Trains alone, without a network: `murmur train`. Options as for `new`."""
    return _start("train", _run_file(run), dir, options)


def open(dir: AnyPath) -> Run:
    """Returns a peer that somebody else started, or that has ended. The folder of `meet` stands for its newest slot."""
    return Run(dir)
