"""Checks that a tokenizer fits a captured model."""

from __future__ import annotations

from typing import Any

from ._command import Failed


def check(tokenizer: Any, rows: int) -> list[str]:
    """Refuses a tokenizer that a model with `rows` tokens cannot use, and returns warnings."""
    if not hasattr(tokenizer, "save_pretrained"):
        raise Failed(
            2,
            f"the tokenizer is a {type(tokenizer).__name__}, which cannot be saved with the model. Give one of transformers, "
            'or name it in the run file, such as tokenizer = "gpt2"',
        )
    # A processor holds its tokenizer.
    tokenizer = tokenizer if hasattr(tokenizer, "__len__") else getattr(tokenizer, "tokenizer", None)
    if tokenizer is None:
        return []
    if len(tokenizer) <= rows:
        return unused_rows(len(tokenizer), rows)
    why = (
        f"the tokenizer has {len(tokenizer):,} tokens, and the model only {rows:,}, so it cannot read the others. Give the "
        "model more, as `model.resize_token_embeddings(len(tokenizer))` does, or take the tokenizer that it is made for"
    )
    if tokenizer.vocab_size > rows:
        raise Failed(2, why)
    # Many tokenizers add a token, such as one for padding, that no text has.
    return [why]


def unused_rows(tokens: int, rows: int) -> list[str]:
    """Returns a warning if the model has more tokens than padding explains."""
    if rows <= tokens + max(256, tokens // 8):
        return []
    return [
        f"the model has {rows:,} tokens, and the tokenizer only {tokens:,}. The model is probably made for another tokenizer, "
        'and would learn other meanings for its tokens. Give that one as `tokenizer=`; `new` and `train` also take "gpt2" '
        'or "hf://ORG/NAME"'
    ]
