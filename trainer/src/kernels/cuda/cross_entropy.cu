// The cross-entropy in place. A block takes whole rows, and reads each twice. The second reading comes from the cache.

// Turns `logits` into `scale` times the gradient of their cross-entropy, which it writes to `losses`. `targets` and `losses`
// have a column for each row. A row with a negative target does not count.
KERNEL(cross_entropy, MOST_THREADS)(InOut<Number> logits, In<Index> targets, Out<float> losses, float scale) {
  const Index vocab = logits.columns, step = static_cast<Index>(blockDim.x) * PACK;
  OWN_ROWS(row, logits) {
    const Index target = targets.at(0, row);
    const float hit = target < 0 ? 0.0f : load(logits, row, target, 1)[0];
    // Each thread sums `e^(logit - top)`, and corrects its sum whenever `top` grows.
    float top = -3e38f, sum = 0;
    for (Index column = own_column(); column < vocab; column += step) {
      const int count = vocab - column < PACK ? static_cast<int>(vocab - column) : PACK;
      const Pack<Number> values = load(logits, row, column, count);
      const float last_top = top;
      EACH(i) if (i < count) top = fmaxf(top, values[i]);
      sum *= __expf(last_top - top);
      EACH(i) if (i < count) sum += __expf(values[i] - top);
    }
    const float row_top = over_block(top, Largest());
    const float lse = row_top + logf(over_block(sum * __expf(top - row_top), Sum()));
    if (threadIdx.x == 0) losses.at(0, row) = target < 0 ? 0.0f : lse - hit;
    for (Index column = own_column(); column < vocab; column += step) {
      const Pack<Number> values = load(logits, row, column, vocab - column);
      const int own_target = target >= column && target < column + PACK ? static_cast<int>(target - column) : -1;
      Floats gradient = {};
      if (target >= 0) EACH(i) gradient.set(i, (__expf(values[i] - lse) - (i == own_target ? 1.0f : 0.0f)) * scale);
      store(logits, row, column, vocab - column, gradient);
    }
  }
}
