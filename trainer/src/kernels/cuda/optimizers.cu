// The optimizers' updates, element by element. `scale` is the factor on the gradient (clipping).

// `AdamWScalars` of kernels.rs.
struct AdamWScalars {
  float scale, keep, fresh1, beta2, fresh2, rate, root, eps;
};

// `SgdScalars` of kernels.rs.
struct SgdScalars {
  float momentum, scale, decay, lr;
};

KERNEL(adamw, 256)(InOut<float> params, In<float> gradient, InOut<float> mean, InOut<float> square, AdamWScalars c) {
  const Index column = own_column(), count = params.columns - column;
  const Floats given = load(gradient, 0, column, count);
  Floats values = load(params, 0, column, count), means = load(mean, 0, column, count), squares = load(square, 0, column, count);
  EACH(i) {
    const float g = given[i] * c.scale;
    means.set(i, means[i] + (g - means[i]) * c.fresh1);
    squares.set(i, squares[i] * c.beta2 + g * g * c.fresh2);
    values.set(i, values[i] * c.keep - c.rate * means[i] / (sqrtf(squares[i]) * c.root + c.eps));
  }
  store(params, 0, column, count, values);
  store(mean, 0, column, count, means);
  store(square, 0, column, count, squares);
}

KERNEL(sgd, 256)(InOut<float> params, In<float> gradient, InOut<float> buffer, SgdScalars c) {
  const Index column = own_column(), count = params.columns - column;
  const Floats given = load(gradient, 0, column, count);
  Floats values = load(params, 0, column, count), sums = load(buffer, 0, column, count);
  EACH(i) {
    sums.set(i, sums[i] * c.momentum + (given[i] * c.scale + values[i] * c.decay));
    values.set(i, values[i] - c.lr * sums[i]);
  }
  store(params, 0, column, count, values);
  store(buffer, 0, column, count, sums);
}

// Moves Muon's mean towards the gradient, and writes Nesterov's direction. Each row is a whole matrix.
KERNEL(nesterov, 256)(In<float> gradient, InOut<float> mean, Out<float> direction, float scale, float momentum) {
  const Index column = own_column(), count = mean.columns - column;
  OWN_ROWS(row, mean) {
    Floats values = load(gradient, row, column, count), means = load(mean, row, column, count);
    EACH(i) {
      const float fresh = values[i] * scale * (1.0f - momentum);
      means.set(i, momentum * means[i] + fresh);
      values.set(i, momentum * means[i] + fresh);
    }
    store(mean, row, column, count, means);
    store(direction, row, column, count, values);
  }
}

// Sets `params` to `keep * params + factor * update`.
KERNEL(decay_and_add, 256)(InOut<float> params, In<Number> update, float keep, float factor) {
  const Index column = own_column(), count = params.columns - column;
  OWN_ROWS(row, params) {
    const Pack<Number> added = load(update, row, column, count);
    Floats values = load(params, row, column, count);
    EACH(i) values.set(i, keep * values[i] + factor * added[i]);
    store(params, row, column, count, values);
  }
}
