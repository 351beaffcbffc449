"""Rehearses whole runs with real peers, from `init` to `payout`, on lines with delay and loss.

A seed draws the kind of run, the members' speeds and options, and ordinary events such as rests and power cuts. The
rehearsal fails if the final points do not match the work, if a peer misleads its user, or if a peer does not start
again, end by itself, and have the common model. With an odd seed, a small member is left alone for a night. Whenever
it is alone, it fakes its work and tries to remove the others. The rehearsal needs root, a C and a C++ compiler, iproute2 and util-linux.

Exit code: 0 all seeds passed, 1 one failed, 2 wrong usage, or the rehearsal itself cannot run.
Examples:
  murmur-lab rehearse --seed 7
  murmur-lab rehearse --seeds 30 --jobs 8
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
from rehearsal.judge import Account, judge, unpaid
from rehearsal.play import Play
from rehearsal.story import Story, draw

PASSED, FAILED, BROKEN = range(3)
BUILT = Path(__file__).resolve().parents[3] / "target/release/murmur"


@dataclass(frozen=True)
class Job:
    story: Story
    program: Path
    can_gather: bool
    # The folder with the compiled helpers, in which the seed gets a folder of its own.
    home: Path
    keeps: bool


def positive(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 10_000:
        raise argparse.ArgumentTypeError(f"expected a number from 1 to 10000, found {text!r}")
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "murmur-lab rehearse", None, __doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seed", type=int, nargs="+", metavar="N", help="play these seeds [default: fresh ones]")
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
    if not args.program.is_file() or not os.access(args.program, os.X_OK):
        parser.error(f"--program {args.program}: there is no such program")
    if os.geteuid() != 0 and not args.show:
        parser.error("emulated lines need root")
    return args


def outline(story: Story) -> str:
    lines = [f"seed {story.seed}: {story.title()}, {story.tokens} tokens {' '.join(story.drawn)}"]
    lines += [f"{member.name}: {member.steps} steps a round {' '.join(member.options)}" for member in story.members]
    lines += [f"beat {event.beat}: {story.members[event.member].name} {event.act.value}" for event in story.events]
    if story.last_exit:
        lines.append(f"before the end: {story.members[story.last_exit[0]].name} {story.last_exit[1].value}")
    return "\n  ".join(lines)


def rehearse(job: Job) -> tuple[int, str]:
    """Plays one seed in a process of its own. Returns the outcome and the report."""
    story, folder, began = job.story, job.home / f"seed-{job.story.seed}", time.monotonic()
    folder.mkdir()
    accounts: list[Account] = []
    shares = ""
    try:
        with far_hosts([member.line for member in story.members], folder, job.home / "wire") as hosts:
            library = job.home / "home_computer.so"
            computers = [Computer(hosts, *member, job.program, library) for member in enumerate(story.members)]
            play = Play(story, computers, job.can_gather)
            try:
                play.perform()
                problems, accounts, deviation = judge(computers)
                shares = f", shares within {deviation:.1%}"
                if play.usurper and play.usurper.cheated_from:
                    shares += ", cheat banned" if play.usurper.is_banned() else ", cheat not banned"
            except Failure as failure:
                problems = [str(failure), *(f'{one.name} says "{one.health()}"' for one in play.present())]
    except KeyboardInterrupt:
        sys.exit(130)
    except (Exception, SystemExit):
        return BROKEN, f"seed {story.seed}: the rehearsal itself has failed; see {folder}\n{traceback.format_exc()}"
    problems = [*dict.fromkeys(play.problems), *problems]
    cost = f"{time.monotonic() - began:.0f} s, {sum(os.times()[:4]):.0f} s of CPU"
    lines = [f"seed {story.seed}: {'FAILED' if problems else 'passed'} ({story.title()}{shares}, {cost})"]
    if problems or job.keeps:
        lines += [f"! {problem}" for problem in problems] + play.diary
        lines += [f"{one.name}: {one.paid} points for {one.work:g} steps ({one.excused:g} excused)" for one in accounts]
        joined = [one for one in computers if one.events]
        lines += [f"{one.name}, not counted: {', '.join(lost)}" for one in joined if (lost := unpaid(one))]
        lines.append(f"The peers' folders and logs are in {folder}.")
    else:
        shutil.rmtree(folder)
    return FAILED if problems else PASSED, "\n  ".join(lines)


def leave_signals_to_the_parent() -> None:
    """A pool hangs if anybody else ends an idle worker, as a signal to the whole group would."""
    os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def main(args: argparse.Namespace) -> int:
    program = args.program.resolve()
    new, join = tables.options(program, "new"), tables.options(program, "join")
    firsts = args.seed or [random.randrange(10**9)]
    stories = [draw(seed, new, join) for seed in sorted({first + n for first in firsts for n in range(args.seeds)})]
    if args.show:
        print("\n".join(map(outline, stories)))
        return PASSED
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home, outcomes = Path(tempfile.mkdtemp(prefix="rehearsal-")), []
    try:
        build_wire(home)
        build_library(home)
        jobs = [Job(story, program, "--wait-for" in new, home, args.keep) for story in stories]
        with multiprocessing.Pool(min(args.jobs, len(jobs)), leave_signals_to_the_parent, maxtasksperchild=1) as pool:
            for outcome, report in pool.imap_unordered(rehearse, jobs):
                outcomes.append(outcome)
                print(report, flush=True)
            # Leaving the block sends SIGTERM. A worker that has just been forked can miss that, and never end.
            pool.close()
            pool.join()
    finally:
        if not args.keep and not any(outcomes):
            shutil.rmtree(home)
    print(f"{outcomes.count(PASSED)} passed, {len(outcomes) - outcomes.count(PASSED)} failed")
    return max(outcomes)


if __name__ == "__main__":
    try:
        sys.exit(main(arguments()))
    except KeyboardInterrupt:
        sys.exit(130)
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"The rehearsal cannot run: {error}", file=sys.stderr)
        sys.exit(BROKEN)
