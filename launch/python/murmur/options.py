"""The keyword arguments of each function, for type checkers. `murmur COMMAND --help` explains them.

`None` leaves an option out, and `False` resets it. A keyword of Python gets a final underscore, as in `continue_`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, SupportsFloat, SupportsIndex, TypedDict

from ._command import AnyPath

if TYPE_CHECKING:
    from typing_extensions import Unpack as Unpack
else:

    class Unpack:
        """Lets `typing.get_type_hints` read the signatures in Python 3.10, which lacks `Unpack`."""

        def __class_getitem__(cls, _: object) -> object:
            return Any


Integer = SupportsIndex
Word = str | Literal[False] | None
Settings = Mapping[str, Any] | Sequence[str]


class Common(TypedDict, total=False):
    log: Word


class _Compute(Common, total=False):
    device: Word
    plain_kernels: bool | str | None
    threads: Integer | Word


class _Peer(_Compute, total=False):
    bind: Word
    continue_: AnyPath | None
    data_cache: SupportsFloat | str | None
    eval_every: Integer | Word
    eval_file: AnyPath | Sequence[AnyPath] | Literal[False] | None
    keep_best: bool | str | None
    keep_every: Integer | Word
    keep_last: Integer | Word
    max_disk: SupportsFloat | str | None
    max_download: SupportsFloat | str | None
    max_upload: SupportsFloat | str | None
    mirror: Sequence[str] | Word
    payout_address: Word
    relay: Word
    rounds: Integer | None
    spare_disk: bool | str | None
    stream_blocks: bool | str | None


class _Network(_Peer, total=False):
    archive: bool | str | None
    dht: bool | str | None
    follow: Sequence[str] | Word
    hours: Word
    hub_login: bool | str | None
    max_traffic: Word
    meet: AnyPath | Literal[False] | None
    name: Word
    no_training: bool | str | None
    public_address: Word
    serve_for: Integer | Word


class Train(_Peer, total=False):
    accept_contested: bool | None
    groups: Mapping[str, str] | None
    logits: Callable[..., Any] | None
    loss: Callable[..., Any] | None
    model: Any
    set: Settings | None
    tokenizer: Any


class New(Train, _Network, total=False):
    open: bool | None
    private: bool | None
    show: bool | None
    show_economics: bool | None
    steward: Sequence[str] | Word
    unsafe_economics: bool | None
    wait_for: Integer | None


class Join(_Network, total=False):
    accept_duties: bool | None
    among_friends: bool | None
    go_on_alone: bool | None
    new_key: bool | None
    validator: bool | None
    vote_without_log: bool | None


class _Hardware(Common, total=False):
    card: Sequence[str] | Word
    cores: Integer | None
    line: Word
    max_traffic: Word
    ping: SupportsFloat | str | None
    tokens_per_sec: SupportsFloat | str | None


class Init(_Hardware, total=False):
    column: Word
    days: SupportsFloat | None
    label: Word
    lora: bool | None
    members: Integer | None
    open: bool | None
    tokenizer: AnyPath | None
    tokens: SupportsFloat | str | None
    trust_remote_code: bool | None
    validators: Integer | None


class Plan(_Hardware, total=False):
    members: Iterable[Integer] | Integer | str | None
    set: Settings | None
    validators: Integer | None


class _Inference(_Compute, total=False):
    chat: bool | None
    ids: Iterable[Integer] | Integer | str | None
    max_tokens: Integer | None
    model: AnyPath | None
    prove: AnyPath | None
    system: str | None


class Eval(_Inference, total=False):
    answers: AnyPath | None
    file: AnyPath | None
    ignore_fields: Sequence[str] | Word
    label: Word
    limit: Integer | None
    logits: bool | None
    open: Integer | None
    pattern: str | None
    scorer: Word
    sequences: Integer | None
    tasks: AnyPath | Sequence[AnyPath] | None
    top: Integer | None


class Generate(_Inference, total=False):
    repetition_penalty: SupportsFloat | None
    seed: Integer | None
    temperature: SupportsFloat | None
    top_k: Integer | None
    top_p: SupportsFloat | None


class Export(Common, total=False):
    accept_differences: bool | None
    adapters: bool | None
    gguf: bool | None
    model: AnyPath | None
    precision: Word


class Vote(Common, total=False):
    key_file: AnyPath | None


class Propose(Vote, total=False):
    add_text: Settings | None
    bar: Sequence[str] | str | None
    keep_portions: str | None
    earliest: Integer | None
    end: bool | None
    from_batch: Integer | None
    mix: Settings | None


class Prepare(Common, total=False):
    column: Word
    held_out_permille: Integer | None
    label: Word
    separator: Word
    seq_len: Integer | None
    skip_bad: bool | None
    tokenizer: AnyPath | None


class Check(Common, total=False):
    all: bool | None
    files: Integer | None
    hub_login: bool | None
    mirror: Sequence[str] | Word
    sequences: Integer | None
