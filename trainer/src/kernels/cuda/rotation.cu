// QK-norm with the rotary embedding, between the first product of a block and its attention.
//
// A row of `qkv` has the heads of the queries, then of the keys, then of the values. The grid's first axis is the head. A
// thread takes a pack from each half of it, because dimension i rotates with i + hd / 2, and `lanes` threads share a row.
// `turns` has a row for each position, with the cosine and the sine of each angle side by side. `weights` has a row for
// the norm of queries and one for that of keys, or is left out.

constexpr int ROTATING_THREADS = 256;

// A thread's part of a head.
struct Halves {
  Floats low, high;
};

// The part of the work that a thread does.
struct Share {
  // 0 for queries, 1 for keys, and 2 for values.
  int part;
  Index hd, count;
  // The thread's first column within its head, within `qkv`, and within the matrix of its part.
  Index in_head, in_qkv, in_part;
  // The block's rows at a time, and this thread's row among them.
  int rows, row;

  __device__ Share(Index q_dim, Index kv_dim, Index head_dim, int lanes) : hd(head_dim) {
    const Index start = blockIdx.x * hd;
    part = start < q_dim ? 0 : start < q_dim + kv_dim ? 1 : 2;
    in_head = static_cast<Index>(threadIdx.x % lanes) * PACK;
    in_qkv = start + in_head;
    in_part = in_qkv - (part == 0 ? 0 : q_dim + (part - 1) * kv_dim);
    count = hd / 2 - in_head;
    rows = ROTATING_THREADS / lanes;
    row = static_cast<int>(threadIdx.x) / lanes;
  }

  // Returns the matrix of this thread's part. A reference would move all three from registers to memory.
  __device__ Matrix<Number> among(Matrix<Number> q, Matrix<Number> k, Matrix<Number> v) const {
    if (part == 1) q = k;
    if (part == 2) q = v;
    return q;
  }

  template <class T>
  __device__ Halves read(const Matrix<T>& matrix, Index at, Index column) const {
    const Pack<T> low = load(matrix, at, column, count), high = load(matrix, at, column + hd / 2, count);
    Halves both;
    EACH(i) {
      both.low.set(i, low[i]);
      both.high.set(i, high[i]);
    }
    return both;
  }

  __device__ void write(const Matrix<Number>& matrix, Index at, Index column, const Halves& both) const {
    store(matrix, at, column, count, both.low);
    store(matrix, at, column + hd / 2, count, both.high);
  }

  // Rotates by the angles of a position, or back if `sign` is -1.
  __device__ void turn(Halves& x, const Matrix<float>& turns, Index position, float sign) const {
    const Floats packs[2] = {load(turns, position, 2 * in_head, 2 * count), load(turns, position, 2 * in_head + PACK, 2 * count - PACK)};
    EACH(i) {
      const float cos = packs[i / 4][i % 4 * 2], sin = sign * packs[i / 4][i % 4 * 2 + 1], low = x.low[i], high = x.high[i];
      x.low.set(i, low * cos - high * sin);
      x.high.set(i, high * cos + low * sin);
    }
  }
};

// Returns the dot product of two whole heads.
__device__ inline float dot(const Halves& a, const Halves& b, int lanes) {
  float sum = 0;
  EACH(i) sum += a.low[i] * b.low[i] + a.high[i] * b.high[i];
  return over_lanes(sum, lanes, Sum());
}

// Writes the normalised and rotated queries and keys, and the values. Keys and values go to the rows that `places` names,
// if it is given. `raw` gets the queries and keys before QK-norm, if it is given.
KERNEL(rotate, ROTATING_THREADS)(In<Number> qkv, In<float> weights, In<float> turns, In<Index> positions, In<Index> places,
                                 Out<Number> q, Out<Number> k, Out<Number> v, Out<Number> raw, float eps, int lanes) {
  const Share own(q.columns, k.columns, turns.columns, lanes);
  for (Index first = static_cast<Index>(blockIdx.y) * own.rows; first < qkv.rows; first += static_cast<Index>(gridDim.y) * own.rows) {
    // A thread beyond the last row still takes part in the sums of its warp.
    const bool exists = first + own.row < qkv.rows;
    const Index row = exists ? first + own.row : first;
    Halves x = own.read(qkv, row, own.in_qkv);
    if (own.part < 2 && weights.rows > 0) {
      if (exists && raw.rows > 0) own.write(raw, row, own.in_qkv, x);
      const Halves factors = own.read(weights, own.part, own.in_head);
      const float scale = inverse_rms(dot(x, x, lanes), own.hd, eps);
      EACH(i) {
        x.low.set(i, x.low[i] * scale * factors.low[i]);
        x.high.set(i, x.high[i] * scale * factors.high[i]);
      }
    }
    if (own.part < 2) own.turn(x, turns, positions.at(0, row), 1.0f);
    const Index place = own.part > 0 && places.rows > 0 ? places.at(0, row) : row;
    if (exists) own.write(own.among(q, k, v), place, own.in_part, x);
  }
}

// Writes the gradient of `qkv`. Each block writes its part of the gradient of `weights` to a row of `dweights`, `[blocks, 2 hd]`,
// if that is given.
KERNEL(rotate_backward, ROTATING_THREADS)(In<Number> dq, In<Number> dk, In<Number> dv, In<Number> raw, In<float> weights, In<float> turns,
                                          In<Index> positions, Out<Number> dqkv, Out<float> dweights, float eps, int lanes) {
  const Share own(dq.columns, dk.columns, turns.columns, lanes);
  Halves dweight = {};
  for (Index first = static_cast<Index>(blockIdx.y) * own.rows; first < dqkv.rows; first += static_cast<Index>(gridDim.y) * own.rows) {
    const bool exists = first + own.row < dqkv.rows;
    const Index row = exists ? first + own.row : first;
    Halves d = own.read(own.among(dq, dk, dv), row, own.in_part);
    if (own.part < 2) own.turn(d, turns, positions.at(0, row), -1.0f);
    if (own.part < 2 && weights.rows > 0) {
      const Halves x = own.read(raw, row, own.in_qkv), factors = own.read(weights, own.part, own.in_head);
      const float scale = inverse_rms(dot(x, x, lanes), own.hd, eps), counted = exists ? scale : 0.0f;
      EACH(i) {
        dweight.low.set(i, dweight.low[i] + d.low[i] * x.low[i] * counted);
        dweight.high.set(i, dweight.high[i] + d.high[i] * x.high[i] * counted);
        d.low.set(i, d.low[i] * factors.low[i]);
        d.high.set(i, d.high[i] * factors.high[i]);
      }
      const float pull = dot(d, x, lanes) * scale * scale * scale / static_cast<float>(own.hd);
      EACH(i) {
        d.low.set(i, scale * d.low[i] - pull * x.low[i]);
        d.high.set(i, scale * d.high[i] - pull * x.high[i]);
      }
    }
    if (exists) own.write(dqkv, row, own.in_qkv, d);
  }
  if (dweights.rows == 0) return;

  __shared__ Halves of_threads[ROTATING_THREADS];
  of_threads[threadIdx.x] = dweight;
  __syncthreads();
  for (Index column = threadIdx.x; column < 2 * own.hd; column += ROTATING_THREADS) {
    const int half = static_cast<int>(own.hd / 2), in_head = static_cast<int>(column) % (2 * half), in_half = in_head % half;
    float sum = 0;
    for (int row = 0; row < own.rows && static_cast<int>(column) / (2 * half) == own.part; row++) {
      const Halves& other = of_threads[row * lanes + in_half / PACK];
      sum += (in_head < half ? other.low : other.high)[in_half % PACK];
    }
    dweights.at(static_cast<Index>(blockIdx.y) * gridDim.x + blockIdx.x, column) = sum;
  }
}
