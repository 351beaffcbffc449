// The gradient of the embedding, without atomic sums.

// Adds each row of `dx` to the row of `table` that its token names. `order` lists the rows by ascending token, so the
// block that meets a token first can add all rows of that token.
KERNEL(embedding_backward, 256)(In<float> dx, In<Index> tokens, In<Index> order, InOut<float> table) {
  const Index column = own_column(), count = dx.columns - column;
  const auto token_at = [&](Index place) { return tokens.at(0, order.at(0, place)); };
  OWN_ROWS(first, dx) {
    const Index token = token_at(first);
    if (first > 0 && token_at(first - 1) == token) continue;
    // A search for the end lets the loads of the next loop start without waiting for each other.
    Index last = first, end = dx.rows;
    while (last + 1 < end) {
      const Index middle = (last + end) / 2;
      (token_at(middle) == token ? last : end) = middle;
    }
    Floats sums = load(table, token, column, count);
    for (Index place = first; place < end; place++) {
      const Floats added = load(dx, order.at(0, place), column, count);
      EACH(i) sums.set(i, sums[i] + added[i]);
    }
    store(table, token, column, count, sums);
  }
}
