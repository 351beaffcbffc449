// The residual sum with its RMSNorm. A block takes whole rows, and each thread one pack of them.

__device__ inline float inverse_rms(float squares, Index count, float eps) { return rsqrtf(squares / static_cast<float>(count) + eps); }

// Writes `x + delta` to `sum`, and its norm to `out`. Without `delta` and `sum`, writes the norm of `x`.
KERNEL(rms_norm, MOST_THREADS)(In<float> x, In<Number> delta, In<float> weight, Out<float> sum, Out<Number> out, float eps) {
  const Index column = own_column(), count = x.columns - column;
  const Floats factors = load(weight, 0, column, count);
  OWN_ROWS(row, x) {
    Floats values = load(x, row, column, count);
    if (delta.rows > 0) {
      const Pack<Number> added = load(delta, row, column, count);
      EACH(i) values.set(i, values[i] + added[i]);
      store(sum, row, column, count, values);
    }
    float squares = 0;
    EACH(i) squares += values[i] * values[i];
    const float scale = inverse_rms(over_block(squares, Sum()), x.columns, eps);
    EACH(i) values.set(i, values[i] * scale * factors[i]);
    store(out, row, column, count, values);
  }
}

// Adds the gradient of `x` to `dx`, and copies the result to `narrow`. Writes the norm of `x` to `normed`, and each block's
// part of the weight's gradient to a row of `dweights`. Either of these two may be left out.
KERNEL(rms_norm_backward, MOST_THREADS)(In<Number> dout, In<float> x, In<float> weight, InOut<float> dx, Out<Number> narrow,
                                        Out<Number> normed, Out<float> dweights, float eps) {
  const Index column = own_column(), count = x.columns - column;
  const Floats factors = load(weight, 0, column, count);
  Floats dweight = {};
  OWN_ROWS(row, x) {
    const Pack<Number> given = load(dout, row, column, count);
    Floats values = load(x, row, column, count), sums = load(dx, row, column, count);
    float squares = 0, along = 0;
    EACH(i) {
      squares += values[i] * values[i];
      along += given[i] * factors[i] * values[i];
    }
    const float scale = inverse_rms(over_block(squares, Sum()), x.columns, eps);
    const float pull = over_block(along, Sum()) * scale * scale * scale / static_cast<float>(x.columns);
    EACH(i) {
      sums.set(i, sums[i] + (scale * given[i] * factors[i] - pull * values[i]));
      dweight.set(i, dweight[i] + given[i] * (values[i] * scale));
      values.set(i, values[i] * scale * factors[i]);
    }
    store(dx, row, column, count, sums);
    store(narrow, row, column, count, sums);
    if (normed.rows > 0) store(normed, row, column, count, values);
  }
  if (dweights.rows > 0) store(dweights, blockIdx.y, column, count, dweight);
}
