// The gates of a feed-forward layer, each under the name that `Gate` gives it. Each row of `gate_up` holds gate, then up.

__device__ inline float sigmoid(float x) { return __fdividef(1.0f, 1.0f + __expf(-x)); }

KERNEL(swiglu, 256)(In<Number> gate_up, Out<Number> out) {
  const Index column = own_column(), count = out.columns - column;
  OWN_ROWS(row, out) {
    const Pack<Number> gate = load(gate_up, row, column, count), up = load(gate_up, row, out.columns + column, count);
    Floats values;
    EACH(i) values.set(i, gate[i] * sigmoid(gate[i]) * up[i]);
    store(out, row, column, count, values);
  }
}

// Replaces `gate_up` by its gradient, and the output's gradient in `out` by the output.
KERNEL(swiglu_backward, 256)(InOut<Number> gate_up, InOut<Number> out) {
  const Index column = own_column(), count = out.columns - column;
  OWN_ROWS(row, out) {
    const Pack<Number> gate = load(gate_up, row, column, count), up = load(gate_up, row, out.columns + column, count);
    const Pack<Number> dout = load(out, row, column, count);
    Floats dgate, dup, values;
    EACH(i) {
      const float share = sigmoid(gate[i]), silu = gate[i] * share;
      dgate.set(i, dout[i] * up[i] * share * (1.0f + gate[i] * (1.0f - share)));
      dup.set(i, dout[i] * silu);
      values.set(i, silu * up[i]);
    }
    store(gate_up, row, column, count, dgate);
    store(gate_up, row, out.columns + column, count, dup);
    store(out, row, column, count, values);
  }
}
