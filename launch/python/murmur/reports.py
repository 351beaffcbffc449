"""The fields of the dicts that the functions return, for type checkers. A later release may add fields."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypedDict

from .events import RestoredModel, RunEnded, SettingChange

if TYPE_CHECKING:
    from typing_extensions import NotRequired


class Round(TypedDict):
    """A row of `Run.history`. A value that this peer has not measured is None.

    Rows also have `val_loss/NAME` for each of several datasets, and `file_loss/NAME` for each `eval_file`."""

    round: int
    t: float | None
    model_tokens: int | None
    tokens: int | None
    members: int | None
    loss: float | None
    val_loss: float | None
    bits_per_byte: float | None
    accuracy: float | None
    learning_rate: float | None
    gradient_norm: float | None
    max_gradient_norm: float | None
    update_norm: float | None
    round_secs: float | None
    bytes_sent: int | None
    bytes_received: int | None
    model_root: str | None


class _Amendment(TypedDict):
    id: str
    author: str
    reason: str
    changes: list[SettingChange]
    restore: RestoredModel | None


class AwaitedMember(TypedDict):
    """A member for which an amendment waits."""

    id: str
    share: float
    is_absent: bool
    is_nominee: NotRequired[bool]


class OpenAmendment(_Amendment):
    earliest: int
    expires: int
    yes: float
    no: float
    needed: float
    vote: bool | None
    votes_at: float | None
    refusal: str | None
    awaited: list[AwaitedMember]
    voted_yes: list[str]
    voted_no: list[str]
    outcome: str
    lacks_vote: bool
    secs_left: float | None


class PassedAmendment(_Amendment):
    round: int


class Amendments(TypedDict):
    """Before the peer has started, only `open` and `passed` are present."""

    open: list[OpenAmendment]
    passed: list[PassedAmendment]
    stewards: list[str]
    follows: list[str]
    paused: bool
    discarded_tokens: int
    end_tokens: int | None


class Member(TypedDict):
    id: str
    weight: float
    tokens: int
    points: int
    last_round: int | None
    gflops: float | None
    state: str


class OwnStatus(TypedDict):
    id: str
    points: int
    earning_per_hour: float
    utilisation: float | None
    upload: int
    download: int
    disk: int
    text: dict[str, float]


class Health(TypedDict):
    state: str
    cause: str
    text: str


class SetStatus(TypedDict):
    name: str
    root: str
    share: float
    tokens: int
    epochs: float
    val_loss: float | None


class MeasuredLoss(TypedDict):
    round: int
    loss: float | None


class SetLosses(TypedDict):
    first: MeasuredLoss
    latest: MeasuredLoss
    best: NotRequired[MeasuredLoss]


class TaskScore(TypedDict):
    round: int
    scorer: str
    right: int
    questions: int


class TaskScores(TypedDict):
    first: TaskScore
    latest: TaskScore


class HeldOut(TypedDict):
    sequences: int
    sets: dict[str, SetLosses]
    answers: NotRequired[TaskScores]


class Status(TypedDict):
    run: str
    name: str
    branch: int
    round: int
    record: str
    model_root: str
    loss: float | None
    val_loss: float | None
    tokens: int
    tokens_per_sec: float
    members: list[Member]
    has_probation: bool
    me: OwnStatus
    ticket: str | None
    pid: int
    addresses: list[str]
    updated: float
    amendments: Amendments
    running: bool
    phase: str
    traffic: dict[str, Any]
    health: NotRequired[Health]
    stage: NotRequired[dict[str, Any]]
    names: NotRequired[dict[str, str]]
    roles: NotRequired[dict[str, list[str]]]
    notice: NotRequired[dict[str, str]]
    ended: NotRequired[RunEnded]
    sets: NotRequired[list[SetStatus]]
    held_out: NotRequired[HeldOut]
    outlook: NotRequired[dict[str, Any]]
    offers: NotRequired[list[dict[str, Any]]]


class Evaluation(TypedDict, total=False):
    """A text gives a loss, and a task an accuracy. Several tasks give `tasks`."""

    loss: float
    perplexity: float
    bits_per_byte: float
    sequences: int
    round: int | None
    tokens: int
    documents: int
    ids: list[int]
    next: list[dict[str, Any]]
    logits: list[Any]
    root: str
    proof: dict[str, Any]
    task: str
    benchmark: Any
    questions: int
    accuracy: float
    accuracy_error: float
    accuracy_norm: float
    accuracy_norm_error: float
    accuracy_interval: list[float]
    accuracy_flexible: float
    right: int
    scorer: str | None
    why: str
    max_tokens: int
    cut: int
    left_out: int
    left_out_reasons: dict[str, int]
    unreadable: int
    shortened: int
    misses: list[dict[str, Any]]
    chance: float
    log_likelihoods: list[list[float]]
    tasks: list[Evaluation]


class Generation(TypedDict):
    prompt: str | None
    text: str | None
    ids: list[int]
    unread_tokens: int
    branch: int | None
    round: int | None
    model_root: str | None
    proof: NotRequired[dict[str, Any]]


class Dataset(TypedDict):
    dir: str
    root: str
    tokenizer: str
    seq_len: int
    documents: int
    text_bytes: int
    blocks: int
    shards: int
    train_tokens: int
    held_out_tokens: int
    train_sequences: int
    held_out_sequences: int
    report: Any


class DataCheck(TypedDict):
    ok: bool
    files: int
    checked: list[dict[str, Any]]


class Batch(TypedDict):
    batch: int
    sequences: list[int]
    tokens: list[list[int]]
    predicted: NotRequired[list[list[bool]]]
    starts: NotRequired[list[list[int]]]
    sets: NotRequired[list[str]]


class Alone(TypedDict):
    preset: str | None
    days: list[float]
    speedup: float
    speedup_range: list[float]


class Forecast(TypedDict):
    members: int
    waiting: int
    steps: int
    steps_limited_by: str
    cards: list[dict[str, Any]]
    k: int | None
    contribution_bytes: int
    slices: int | None
    down_bytes: int
    up_bytes: int
    text_bytes: int
    train_secs: float
    wait_secs: float
    muon_secs: float
    audit_secs: float
    outer_lr: float
    exchange_secs: float
    compute_secs: float
    rebuild_secs: float
    round_secs: float
    training_share: float
    meets_deadline: bool
    round_tokens: int
    rounds: int | None
    start_secs: float
    end_secs: float
    days: float | None
    days_alone: float | None
    token_factor: float | None
    days_alone_to_loss: list[float] | None
    token_factor_range: list[float] | None
    best_alone: Alone | None
    rtx4090_alone: Alone | None
    daily_traffic: int
    entry_test_secs: float | None
    join_bytes: int
    join_secs: float
    vesting_secs: float
    disk_bytes: int
    daily_writes: int
    spared_daily_writes: int
    validators: dict[str, Any] | None


class PlanReport(TypedDict):
    parameters: int
    tokens: int | None
    ends: bool
    epochs: float | None
    machine: dict[str, Any]
    training: str
    card_memory: dict[str, Any]
    main_memory: dict[str, Any]
    relay_advice: str | None
    smallest_card: str | None
    useful_members: int | None
    saturating_members: int | None
    speedup_beyond_saturation: float | None
    traffic_limit: dict[str, float | None] | None
    assumed: str | None
    forecasts: list[Forecast]
    warnings: list[str]
    advice: list[dict[str, Any]]
    better_models: list[dict[str, Any]]
    settings: list[dict[str, Any]]
