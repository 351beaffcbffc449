//! The operations that a graph may use, from `operations.txt`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// What [`super::cost`] has to know of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// The results share the memory of the first argument.
    View,
    /// The result is the argument itself, or a copy with another type.
    Cast,
    /// The backward pass needs none of the arguments.
    Linear,
    Plain,
    /// The result jumps if an argument changes a little.
    Choice,
    /// A matrix product, which runs in the working precision.
    Product,
}

/// The type of an argument. The list decides it, never the graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Type {
    /// A tensor, or a number as in `x * 2`.
    Tensor,
    /// A tensor that the operation changes.
    Written,
    Tensors,
    /// Tensors with holes, as in `x[:, rows]`.
    Indices,
    Int,
    Ints,
    Float,
    Bool,
    Number,
    Text,
    Dtype,
    Format,
}

#[derive(Debug)]
pub(super) struct Formal {
    pub name: &'static str,
    pub kind: Type,
    pub is_optional: bool,
}

#[derive(Debug)]
pub(super) struct Operation {
    pub name: &'static str,
    pub class: Class,
    pub formals: Vec<Formal>,
}

/// The one operation that libtorch lacks: multiplies the rows up to `ends[0]` by `weight[0]`, the rows up to `ends[1]` by
/// `weight[1]`, and so on. Later rows become zero.
pub(super) const EXPERTS: &str = "experts";

pub(super) static OPERATIONS: LazyLock<BTreeMap<&str, Operation>> = LazyLock::new(|| {
    let lines = include_str!("operations.txt").lines();
    lines.filter_map(operation).map(|one| (one.name, one)).collect()
});

/// Returns whether a graph may use an operation.
pub fn is_operation(name: &str) -> bool {
    OPERATIONS.contains_key(name)
}

fn operation(line: &'static str) -> Option<Operation> {
    let mut words = line.split(' ');
    let name = words.next().filter(|name| *name != "#")?;
    let class = match words.next()? {
        "view" => Class::View,
        "cast" => Class::Cast,
        "linear" => Class::Linear,
        "plain" => Class::Plain,
        "choice" => Class::Choice,
        "product" => Class::Product,
        _ => return None,
    };
    let formals = words.map(formal).collect::<Option<_>>()?;
    Some(Operation { name, class, formals })
}

fn formal(word: &'static str) -> Option<Formal> {
    let (name, kind) = word.trim_end_matches('?').split_once(':')?;
    let kind = match kind {
        "tensor" => Type::Tensor,
        "written" => Type::Written,
        "tensors" => Type::Tensors,
        "indices" => Type::Indices,
        "int" => Type::Int,
        "ints" => Type::Ints,
        "float" => Type::Float,
        "bool" => Type::Bool,
        "number" => Type::Number,
        "text" => Type::Text,
        "dtype" => Type::Dtype,
        "format" => Type::Format,
        _ => return None,
    };
    let is_optional = word.ends_with('?');
    Some(Formal {
        name,
        kind,
        is_optional,
    })
}
