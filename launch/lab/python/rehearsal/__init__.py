"""`tables` and `story` draw a run, `computer` and `play` perform it, and `judge` checks it."""
