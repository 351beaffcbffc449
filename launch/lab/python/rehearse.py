"""Rehearses whole runs with real peers, from `init` to `payout`, on lines with delay and loss.

A seed draws the members' speeds and options, ordinary events such as rests and power cuts, and sometimes a cheat. Even
seeds play a run among friends, and odd ones a run with validators. A story fails if the final points or their shares
do not match the work, if false work is paid, if a peer misleads its user, or if a peer does not start again, end by
itself, and have the common model. Each crash or cheat may cost a member one round. Several seeds are a sweep. There a
story may also lose the work that its peers name as unpaid, but honest members may lose at most 2% of their pay in all.

The rehearsal needs root, a C and a C++ compiler, iproute2 and util-linux, and for a sponsor the tools of launch/contracts.

Exit code: 0 passed, 1 a story or the sweep failed, 2 wrong usage, or the rehearsal itself cannot run.
Examples:
  murmur-lab rehearse --seed 7
  murmur-lab rehearse --seeds 30 --jobs 8
  murmur-lab rehearse --story friends validators
"""

import argparse
import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from far_hosts import build_wire, far_hosts
from rehearsal import tables
from rehearsal.computer import Computer, Failure, build_library
from rehearsal.judge import Account, describe_loss, judge, judge_sweep
from rehearsal.play import Play
from rehearsal.sponsor import Tools, install_tools
from rehearsal.story import Story, draw
from rehearsal.work import uncounted
from rehearsal.written import STORIES

PASSED, FAILED, BROKEN = range(3)
BUILT = Path(__file__).resolve().parents[3] / "target/release/murmur"


@dataclass(frozen=True)
class Job:
    story: Story
    program: Path
    # The folder with the compiled helpers, in which the story gets a folder of its own.
    home: Path
    keeps: bool
    is_in_sweep: bool
    tools: Tools | None


@dataclass(frozen=True)
class Outcome:
    story: Story
    code: int
    report: str
    # Empty if the run has not ended.
    accounts: list[Account]


def positive(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 10_000:
        raise argparse.ArgumentTypeError(f"expected a number from 1 to 10000, found {text!r}")
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "murmur-lab rehearse", None, __doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    chosen = parser.add_mutually_exclusive_group()
    chosen.add_argument("--seed", type=int, nargs="+", metavar="N", help="play these seeds [default: fresh ones]")
    chosen.add_argument("--story", nargs="+", choices=STORIES, help="play these stories of the gate instead of seeds")
    parser.add_argument(
        "--seeds", type=positive, default=1, metavar="COUNT", help="play so many seeds from each --seed on"
    )
    parser.add_argument("--jobs", type=positive, default=2, metavar="N", help="play so many side by side [default: 2]")
    parser.add_argument("--program", type=Path, default=BUILT, metavar="PATH", help="another build of `murmur`")
    parser.add_argument(
        "--keep", action="store_true", help="also keep the folders and print the stories of passed seeds"
    )
    parser.add_argument("--show", action="store_true", help="only print what the seeds draw")
    args = parser.parse_args()
    if args.story and args.seeds > 1:
        parser.error("--seeds counts seeds, so it does not go with --story")
    if not args.program.is_file() or not os.access(args.program, os.X_OK):
        parser.error(f"--program {args.program}: there is no such program")
    if os.geteuid() != 0 and not args.show:
        parser.error("emulated lines need root")
    return args


def outline(story: Story) -> str:
    lines = [f"{story.name}: {story.title()}, {story.tokens} tokens {' '.join(story.drawn)}"]
    lines += [f"{member.name}: {member.steps} steps a round {' '.join(member.options)}" for member in story.members]
    lines += [f"beat {event.beat}: {story.members[event.member].name} {event.act.value}" for event in story.events]
    if story.last_exit:
        lines.append(f"before the end: {story.members[story.last_exit[0]].name} {story.last_exit[1].value}")
    return "\n  ".join(lines)


def rehearse(job: Job) -> Outcome:
    """Plays one story in a process of its own."""
    story, folder, began = job.story, job.home / job.story.name.replace(" ", "-"), time.monotonic()
    folder.mkdir()
    accounts: list[Account] = []
    try:
        with far_hosts([member.line for member in story.members], folder, job.home / "wire") as hosts:
            library = job.home / "home_computer.so"
            computers = [Computer(hosts, *member, job.program, library) for member in enumerate(story.members)]
            play = Play(story, computers, job.tools)
            try:
                play.perform()
                problems, accounts = judge(computers, is_in_sweep=job.is_in_sweep)
            except Failure as failure:
                problems = [str(failure), *(f'{one.name} says "{one.health()}"' for one in play.present())]
            missing = {one.name: uncounted(one) for one in computers if one.events}
    except KeyboardInterrupt:
        sys.exit(130)
    except (Exception, SystemExit):
        report = f"{story.name}: the rehearsal itself has failed; see {folder}\n{traceback.format_exc()}"
        return Outcome(story, BROKEN, report, [])
    problems = [*dict.fromkeys(play.problems), *problems]
    cost = f"{time.monotonic() - began:.0f} s, {sum(os.times()[:4]):.0f} s of CPU"
    lines = [f"{story.name}: {'FAILED' if problems else 'passed'} ({story.title()}, {cost})"]
    lines += [f"! {problem}" for problem in problems]
    for one in accounts:
        if one.lost():
            found = ", ".join(missing[one.name]) or "nothing"
            lines.append(f"{one.name} lost {one.lost():g} of {one.work:g} steps; not counted: {found}")
    if problems or job.keeps:
        lines += play.diary + [f"{one.name}: {one.paid} points for {one.work:g} steps" for one in accounts]
        lines.append(f"The peers' folders and logs are in {folder}.")
    else:
        shutil.rmtree(folder)
    return Outcome(story, FAILED if problems else PASSED, "\n  ".join(lines), accounts)


def summarize(outcomes: list[Outcome], is_sweep: bool) -> int:
    """Prints the counts and all lost pay, for each kind of run and in all. Returns the exit code."""
    friends = [one for one in outcomes if not one.story.validators]
    validators = [one for one in outcomes if one.story.validators]
    for title, part in [("among friends", friends), ("with validators", validators), ("in all", outcomes)]:
        if part:
            passed, loss = sum(one.code == PASSED for one in part), describe_loss(accounts_of(part))
            print(f"{title}: {passed} passed, {len(part) - passed} failed; {loss}")
    problems = judge_sweep(accounts_of(outcomes)) if is_sweep else []
    for problem in problems:
        print(f"The sweep has FAILED: {problem}")
    return max(FAILED if problems else PASSED, *(one.code for one in outcomes))


def accounts_of(outcomes: list[Outcome]) -> list[Account]:
    return [account for one in outcomes for account in one.accounts]


def chosen_stories(args: argparse.Namespace) -> list[Story]:
    if args.story:
        return [STORIES[name] for name in dict.fromkeys(args.story)]
    new, join = tables.options(args.program.resolve(), "new"), tables.options(args.program.resolve(), "join")
    firsts = args.seed or [random.randrange(10**9)]
    return [draw(seed, new, join) for seed in sorted({first + n for first in firsts for n in range(args.seeds)})]


def leave_signals_to_the_parent() -> None:
    """A pool hangs if anybody else ends an idle worker, as a signal to the whole group would."""
    os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def main(args: argparse.Namespace) -> int:
    stories = chosen_stories(args)
    if args.show:
        print("\n".join(map(outline, stories)))
        return PASSED
    is_sweep = not args.story and len(stories) > 1
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home, outcomes = Path(tempfile.mkdtemp(prefix="rehearsal-")), []
    try:
        build_wire(home)
        build_library(home)
        tools = install_tools() if any(story.has_sponsor for story in stories) else None
        jobs = [Job(story, args.program.resolve(), home, args.keep, is_sweep, tools) for story in stories]
        with multiprocessing.Pool(min(args.jobs, len(jobs)), leave_signals_to_the_parent, maxtasksperchild=1) as pool:
            for outcome in pool.imap_unordered(rehearse, jobs):
                outcomes.append(outcome)
                print(outcome.report, flush=True)
            # Leaving the block sends SIGTERM. A worker that has just been forked can miss that, and never end.
            pool.close()
            pool.join()
    finally:
        if not args.keep and all(one.code == PASSED for one in outcomes):
            shutil.rmtree(home)
    return summarize(outcomes, is_sweep)


if __name__ == "__main__":
    try:
        sys.exit(main(arguments()))
    except KeyboardInterrupt:
        sys.exit(130)
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"The rehearsal cannot run: {error}", file=sys.stderr)
        sys.exit(BROKEN)
