//! Divides a graph's loss into segments for recomputation, and estimates the bytes that a pass holds on a GPU.
//!
//! A graph has no blocks, so the cuts go between any two nodes, at places that few bytes cross. A *position* is the place
//! before the node of the same number. A graph declares shapes and no types, so the types here are guesses by the rules of
//! autocast. A wrong guess changes the estimate and the cuts, and never more than the rounding of a gradient.
//!
//! Peers run this code on a stranger's graph outside the sandbox, so its time grows only with the graph's length. The sums
//! are floats, so that they cannot overflow.

use std::collections::BTreeSet;
use std::ops::Range;

use super::cost::read_operands;
use super::format::{DTYPES, elements};
use super::operations::Class;
use super::program::{Argument, Node, Program};

/// The numbers of segments that are tried. More segments hold fewer activations at once, but more values between them.
const COUNTS: [usize; 6] = [2, 4, 8, 16, 32, 64];
/// The beginnings of the names of common operations whose results autocast gives in fp32.
const IN_FP32: [&str; 8] = ["exp", "layer_norm", "log", "pow", "rms_norm", "rsqrt", "softmax", "sum"];

/// The positions at which a pass is cut, in ascending order, and the estimated bytes at its peak.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Segments {
    pub cuts: Vec<usize>,
    pub peak: f64,
}

#[derive(Clone, Copy)]
struct Value {
    /// The first value that has this memory.
    root: usize,
    elements: f64,
    /// Bytes of an element.
    width: f64,
    has_gradient: bool,
    /// Whether the value is a parameter or a constant, or a view of one.
    is_stored: bool,
}

impl Value {
    fn bytes(self) -> f64 {
        self.elements * self.width
    }
}

/// The bytes that one node needs for its backward pass.
#[derive(Default)]
struct Needs {
    /// The roots of the operands that autograd keeps. Several nodes may keep the same one.
    saved: Vec<(usize, f64)>,
    /// Tensors that only this node keeps, such as operands in the working precision.
    copies: f64,
    /// The parameters whose gradients stay on the device until the segment ends.
    trained: Vec<(usize, f64)>,
    /// The gradients of the operands.
    gradients: f64,
    /// Weights or their gradients, while they change their type or their device.
    converting: f64,
}

/// The memory of a program, node by node.
pub(super) struct Footprint<'a> {
    program: &'a Program,
    is_bf16: bool,
    is_streamed: bool,
    values: Vec<Value>,
    needs: Vec<Needs>,
    /// The positions that each result's memory crosses, and its bytes.
    lives: Vec<(Range<usize>, f64)>,
    /// The bytes that cross each position.
    live: Vec<f64>,
}

impl<'a> Footprint<'a> {
    pub(super) fn new(program: &'a Program, is_bf16: bool, is_streamed: bool) -> Self {
        let given = |value: usize| Value {
            root: value,
            elements: elements(&program.shapes[value]) as f64,
            width: 4.0,
            has_gradient: value < program.trained,
            is_stored: value < program.stored,
        };
        let mut own = Self {
            program,
            is_bf16,
            is_streamed,
            values: (0..program.shapes.len()).map(given).collect(),
            needs: Vec::new(),
            lives: vec![(0..0, 0.0); program.shapes.len()],
            live: Vec::new(),
        };
        for (at, node) in program.nodes.iter().enumerate() {
            for operand in node.operands() {
                own.lives[own.values[operand].root].0.end = at + 1;
            }
            own.add_results(node, at);
            own.needs.push(own.needs_of(node));
        }
        own.live = totals(program, own.lives.iter().cloned());
        own
    }

    /// Returns one segment: autograd keeps all activations.
    pub(super) fn whole(&self) -> Segments {
        self.cut_at(Vec::new())
    }

    /// Returns the segments that need the least memory.
    pub(super) fn smallest(&self) -> Segments {
        let (mut before, all) = (vec![0.0], 0..self.needs.len());
        for (kept, needs) in self.kept(all).into_iter().zip(&self.needs) {
            let trained: f64 = needs.trained.iter().map(|(_, bytes)| bytes).sum();
            before.push(before[before.len() - 1] + kept + trained);
        }
        let allowed = allowed_cuts(self.program);
        let of_count = |count: usize| {
            // Each cut lies within half a segment of its place in an even division.
            let number = |at: &usize| (before[*at] / before[self.needs.len()] * count as f64).round() as usize;
            let near = allowed.chunk_by(|a, b| number(a) == number(b));
            let inner = near.filter(|near| (1..count).contains(&number(&near[0])));
            let narrowest =
                inner.filter_map(|near| near.iter().min_by(|a, b| self.live[**a].total_cmp(&self.live[**b])));
            self.cut_at(narrowest.copied().collect())
        };
        let all = [self.whole()].into_iter().chain(COUNTS.map(of_count));
        all.min_by(|a, b| a.peak.total_cmp(&b.peak))
            .unwrap_or_else(|| self.whole())
    }

    fn cut_at(&self, cuts: Vec<usize>) -> Segments {
        let is_cut = |life: &Range<usize>| {
            let next = cuts.get(cuts.partition_point(|cut| *cut < life.start));
            next.is_some_and(|cut| life.contains(cut))
        };
        let between: Vec<_> = self.lives.iter().filter(|(life, _)| is_cut(life)).collect();
        // The values between the segments stay until the backward pass reaches the segment that has computed them.
        let held = totals(
            self.program,
            between.iter().map(|(life, bytes)| (life.start..usize::MAX, *bytes)),
        );
        let bounds = [&[0], &cuts[..], &[self.needs.len()]].concat();
        // A segment also starts with the gradients of the values that leave it.
        let peaks = bounds
            .windows(2)
            .map(|ends| held[ends[0]] + self.live[ends[1]] + self.peak(ends[0]..ends[1]));
        Segments {
            peak: peaks.fold(0.0, f64::max),
            cuts,
        }
    }

    /// Returns the most bytes in the backward pass of a segment, which replaces activations by the parameters' gradients.
    fn peak(&self, nodes: Range<usize>) -> f64 {
        let added = self.kept(nodes.clone());
        let (mut held, mut peak, mut seen) = (added.iter().sum::<f64>(), 0.0_f64, BTreeSet::new());
        for (at, kept) in nodes.zip(added).rev() {
            let needs = &self.needs[at];
            peak = peak.max(held + self.live[at + 1] + needs.gradients);
            held -= kept;
            peak = peak.max(held + self.live[at].max(self.live[at + 1]) + needs.converting);
            let fresh = needs.trained.iter().filter(|(value, _)| seen.insert(*value));
            held += fresh.map(|(_, bytes)| bytes).sum::<f64>();
        }
        peak
    }

    /// Returns the bytes that each node of a segment adds to those that autograd keeps.
    fn kept(&self, nodes: Range<usize>) -> Vec<f64> {
        let (first, mut seen) = (self.program.nodes[nodes.start].results.start, BTreeSet::new());
        let of_node = |needs: &Needs| {
            let is_own = |root: usize| root >= first || root < self.program.stored;
            let fresh = needs
                .saved
                .iter()
                .filter(|(root, _)| is_own(*root) && seen.insert(*root));
            needs.copies + fresh.map(|(_, bytes)| bytes).sum::<f64>()
        };
        self.needs[nodes].iter().map(of_node).collect()
    }

    fn is_narrowed(&self, node: &Node) -> bool {
        self.is_bf16 && !node.fp32 && node.op.class == Class::Product
    }

    fn operands(&self, node: &Node) -> Vec<Value> {
        let read = node.operands().take(read_operands(node));
        read.map(|value| self.values[value]).collect()
    }

    fn add_results(&mut self, node: &Node, at: usize) {
        let (operands, width) = (self.operands(node), self.width_of(node));
        let has_gradient = !node.no_grad && node.op.name != "detach" && operands.iter().any(|one| one.has_gradient);
        let source = operands.first().filter(|source| match node.op.class {
            Class::View => true,
            Class::Cast => source.width == width,
            _ => node.written().is_some(),
        });
        for value in node.results.clone() {
            let shared = source.filter(|source| source.root >= self.program.stored);
            self.values[value] = Value {
                root: shared.map_or(value, |source| source.root),
                elements: self.values[value].elements,
                width: source.map_or(width, |source| source.width),
                has_gradient: has_gradient || self.program.embedded == Some(value),
                // A view of a widened constant is one of its copy in fp32.
                is_stored: source.is_some_and(|source| source.is_stored && !self.program.is_widened(source.root)),
            };
            if shared.is_none() {
                self.lives[value] = (at + 1..at + 1, self.values[value].bytes());
            }
        }
    }

    fn width_of(&self, node: &Node) -> f64 {
        let mut operands = node.operands().map(|value| self.values[value]);
        let named = match node.arg("dtype") {
            Some(Argument::Int(code)) => DTYPES.iter().find(|one| one.2 == *code),
            _ => None,
        };
        let width = match (named, node.op.class) {
            (Some(dtype), _) => Some(dtype.3.elt_size_in_bytes() as f64),
            (None, Class::Cast) => operands
                .nth(1)
                .or(node.operands().next().map(|one| self.values[one]))
                .map(|one| one.width),
            _ if self.is_narrowed(node) => Some(2.0),
            _ if IN_FP32.iter().any(|start| node.op.name.starts_with(start)) => None,
            _ => operands
                .filter(|one| one.has_gradient)
                .map(|one| one.width)
                .reduce(f64::max),
        };
        width.unwrap_or(4.0)
    }

    fn needs_of(&self, node: &Node) -> Needs {
        let (mut needs, operands, name) = (Needs::default(), self.operands(node), node.op.name);
        let has_backward = self.values[node.results.start].has_gradient;
        let gradients = usize::from(has_backward) * operands.iter().filter(|one| one.has_gradient).count();
        if let ("cross_entropy_loss", [logits, ..], 1..) = (name, &operands[..], gradients) {
            // Autograd keeps the logarithm of the softmax, and computes the gradients of that and of the logits.
            (needs.copies, needs.gradients) = (4.0 * logits.elements, 8.0 * logits.elements);
            return needs;
        }
        // In a product, only the gradient of one factor needs the other factor.
        let multiplies =
            node.op.class == Class::Product || ["mul", "div", "embedding"].iter().any(|one| name.starts_with(one));
        for one in operands {
            let is_widened = self.program.is_widened(one.root);
            let is_converted = self.is_narrowed(node) && one.width > 2.0 && !is_widened;
            let (narrow, gets_gradient) = (
                f64::from(is_converted) * 2.0 * one.elements,
                has_backward && one.has_gradient,
            );
            let is_saved = !matches!(node.op.class, Class::View | Class::Cast | Class::Linear)
                && gradients > usize::from(multiplies && one.has_gradient);
            if is_saved && is_converted {
                needs.copies += narrow;
            } else if is_saved && is_widened && !self.is_narrowed(node) {
                needs.copies += one.bytes();
            } else if is_saved && (self.is_streamed || !one.is_stored) {
                // A view keeps all memory of its root. `reshape` copies an expanded view, which is larger than its root.
                needs
                    .saved
                    .push((one.root, one.bytes().max(self.values[one.root].bytes())));
            }
            if gets_gradient && node.op.class != Class::View {
                needs.gradients += if is_converted { narrow } else { one.bytes() };
            }
            if one.is_stored && (gets_gradient || self.is_streamed) {
                needs.converting += one.bytes() + narrow;
            }
            if gets_gradient && one.root < self.program.trained && !self.is_streamed {
                needs.trained.push((one.root, one.bytes()));
            }
        }
        needs
    }
}

/// Returns, for each position, the sum of the numbers whose ranges contain it.
fn totals(program: &Program, ranges: impl Iterator<Item = (Range<usize>, f64)>) -> Vec<f64> {
    let positions = program.nodes.len() + 1;
    let mut changes = vec![0.0; positions + 1];
    for (range, number) in ranges.filter(|(range, _)| !range.is_empty()) {
        changes[range.start] += number;
        changes[range.end.min(positions)] -= number;
    }
    let sums = changes[..positions].iter().scan(0.0, |sum, change| {
        *sum += change;
        Some(*sum)
    });
    sums.collect()
}

/// Returns the positions at which the program may be cut. A segment runs twice, so it must not write into memory that an
/// earlier segment has created.
pub(super) fn allowed_cuts(program: &Program) -> Vec<usize> {
    // For each value, the first node whose memory it may share. The inputs belong to the first segment. The interpreter
    // refuses writes into parameters and constants.
    let mut created = vec![0; program.shapes.len()];
    created[..program.stored].fill(usize::MAX);
    let mut forbidden = Vec::new();
    for (at, node) in program.nodes.iter().enumerate() {
        let may_share = matches!(node.op.class, Class::View | Class::Cast) || node.op.name == "einsum";
        let shared = node.operands().filter(|_| may_share).chain(node.written());
        let first = shared.map(|value| created[value]).fold(at, usize::min);
        created[node.results.clone()].fill(first);
        forbidden.extend(node.written().map(|_| (first + 1..at + 1, 1.0)));
    }
    let writes = totals(program, forbidden.into_iter());
    (1..program.nodes.len()).filter(|at| writes[*at] == 0.0).collect()
}
