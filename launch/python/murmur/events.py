"""What happened to a peer: the lines of `events.jsonl`. `ev` is the kind, by which type checkers know the other fields.

Written from `launch/observer/src/events.rs` by `launch/tests/commands/python.rs`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypedDict, Union

if TYPE_CHECKING:
    from typing_extensions import NotRequired


class SettingChange(TypedDict):
    key: str
    old: str | None
    new: str | None


class RestoredModel(TypedDict):
    round: int
    model_root: str
    tokens: int


class Started(TypedDict):
    """The peer has started and can be reached."""

    t: float
    ev: Literal["started"]
    peer: str
    pid: int


class RoundDecided(TypedDict):
    """A round was decided and applied to this peer's model."""

    t: float
    ev: Literal["round_decided"]
    round: int
    branch: int
    record: str
    model_root: str
    contributors: list[str]
    tokens_by: dict[str, int]
    tokens: int
    loss: float
    train_secs: float
    exchange_secs: float
    agree_secs: float
    round_secs: float
    utilisation: float
    bytes_sent: int
    bytes_received: int
    model_tokens: NotRequired[int]
    update_norm: NotRequired[float]


class MemberJoined(TypedDict):
    """A peer became a member with the record of this round."""

    t: float
    ev: Literal["member_joined"]
    peer: str
    round: int
    reason: str


class MemberEvicted(TypedDict):
    """A silent member was removed with the record of this round."""

    t: float
    ev: Literal["member_evicted"]
    peer: str
    round: int
    reason: str


class MemberLeft(TypedDict):
    """A member left with the record of this round."""

    t: float
    ev: Literal["member_left"]
    peer: str
    round: int
    reason: str


class Resynced(TypedDict):
    """This peer caught up with rounds that it had missed."""

    t: float
    ev: Literal["resynced"]
    from_round: int
    to_round: int
    bytes: int
    secs: float
    reason: str


class Regrouped(TypedDict):
    """The remaining members continued on a new branch, after too many had disappeared."""

    t: float
    ev: Literal["regrouped"]
    branch: int
    round: int
    survivors: list[str]


class Audit(TypedDict):
    """An auditor's verdict entered a record."""

    t: float
    ev: Literal["audit"]
    round: int
    auditor: str
    member: str
    verdict: str
    rel_l2: float
    max_distance: float
    steps_agree: NotRequired[int]


class Speed(TypedDict):
    """A speed test ended."""

    t: float
    ev: Literal["speed"]
    member: str
    requested_in: int
    gflops: NotRequired[float]


class Slashed(TypedDict):
    """A proven cheat lost its points that were not final."""

    t: float
    ev: Literal["slashed"]
    member: str
    points: int
    evidence: str
    round: int


class Unpaid(TypedDict):
    """A member is not paid, because it did not show its auditors all data of a round, or its audits keep ending unclear."""

    t: float
    ev: Literal["unpaid"]
    member: str
    points: int
    finding: str
    round: int


class WorkLost(TypedDict):
    """No record pays this peer for its steps in a round, or for an audit."""

    t: float
    ev: Literal["work_lost"]
    round: int
    audited: NotRequired[str]
    text: str


# This peer rejected a message.
Rejected = TypedDict(
    "Rejected",
    {
        "t": float,
        "ev": Literal["rejected"],
        "from": str,
        "kind": str,
        "reason": str,
        "count": int,
    },
)


class Health(TypedDict):
    """This peer's health has changed."""

    t: float
    ev: Literal["health"]
    state: str
    cause: NotRequired[str]
    text: str


class DoubleVote(TypedDict):
    """A member signed two votes in one round, as two processes with one key do. Its votes do not count until it has worked again."""

    t: float
    ev: Literal["double_vote"]
    member: str
    round: int


class Eval(TypedDict):
    """Loss on held-out text. Round 0 is the model that the run starts from."""

    t: float
    ev: Literal["eval"]
    round: int
    val_loss: float
    bits_per_byte: float
    model_tokens: NotRequired[int]


class Sample(TypedDict):
    """The model of this round continued the beginning of a held-out text."""

    t: float
    ev: Literal["sample"]
    round: int
    prompt: str
    text: str


class Warning(TypedDict):
    """Something that the user should know."""

    t: float
    ev: Literal["warning"]
    text: str


class Stopped(TypedDict):
    """The peer stopped in an orderly way."""

    t: float
    ev: Literal["stopped"]
    reason: str


class RoundTrained(TypedDict):
    """This peer has finished its own steps of a round."""

    t: float
    ev: Literal["round_trained"]
    round: int
    learning_rate: float
    gradient_norm: float
    max_gradient_norm: NotRequired[float]


class FileEval(TypedDict):
    """The loss on a whole validation file of `--eval-file`."""

    t: float
    ev: Literal["file_eval"]
    round: int
    file: str
    val_loss: float
    bits_per_byte: float


class TaskEval(TypedDict):
    """The model's answers to a sample of the held-out conversations."""

    t: float
    ev: Literal["task_eval"]
    round: int
    scorer: str
    questions: int
    right: int
    accuracy: float
    left_out: int


class SetEval(TypedDict):
    """The loss on the held-out text of one set."""

    t: float
    ev: Literal["set_eval"]
    round: int
    set: str
    val_loss: float
    bits_per_byte: float


class RunEnded(TypedDict):
    """The run has ended. The peer stops next, unless it is a validator that serves on."""

    t: float
    ev: Literal["run_ended"]
    round: int
    trained_round: int
    tokens: int
    points: int
    unproven_points: int
    contested: bool
    awaits_members: NotRequired[bool]
    model_root: NotRequired[str]
    ruin: NotRequired[str]
    repairs: NotRequired[str]
    serves_until: NotRequired[int]


class AmendmentOpened(TypedDict):
    """This peer has learned of an amendment."""

    t: float
    ev: Literal["amendment_opened"]
    id: str
    author: str
    reason: str
    changes: list[SettingChange]
    restore: RestoredModel | None
    consequences: list[str]


class AmendmentFollowed(TypedDict):
    """This peer will follow the stewards at `votes_at` (Unix seconds), unless its user objects."""

    t: float
    ev: Literal["amendment_followed"]
    id: str
    votes_at: float


class AmendmentVoted(TypedDict):
    t: float
    ev: Literal["amendment_voted"]
    id: str
    yes: bool


class AmendmentRefused(TypedDict):
    """This peer is not ready for the change, and does not vote yes."""

    t: float
    ev: Literal["amendment_refused"]
    id: str
    reason: str


class AmendmentPassed(TypedDict):
    t: float
    ev: Literal["amendment_passed"]
    id: str
    author: str
    reason: str
    changes: list[SettingChange]
    restore: RestoredModel | None
    consequences: list[str]
    round: int


class AmendmentClosed(TypedDict):
    """The amendment has expired, another has passed or displaced it, or this peer has left the branch that passed it. A peer does not report an amendment that closed while it was stopped."""

    t: float
    ev: Literal["amendment_closed"]
    id: str


Event = Union[
    Started,
    RoundDecided,
    MemberJoined,
    MemberEvicted,
    MemberLeft,
    Resynced,
    Regrouped,
    Audit,
    Speed,
    Slashed,
    Unpaid,
    WorkLost,
    Rejected,
    Health,
    DoubleVote,
    Eval,
    Sample,
    Warning,
    Stopped,
    RoundTrained,
    FileEval,
    TaskEval,
    SetEval,
    RunEnded,
    AmendmentOpened,
    AmendmentFollowed,
    AmendmentVoted,
    AmendmentRefused,
    AmendmentPassed,
    AmendmentClosed,
]
