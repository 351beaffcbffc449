//! A frozen model, below adapters or by itself, in the form that its placement names ([`Frozen`]).

use std::ops::Range;

use tch::{Device, Kind, TchError, Tensor};

use super::layout::Layout;
use super::source::FrozenModel;
use super::weight::Weight;
use crate::config::{LoraConfig, ModelConfig};
use crate::encoding::Encoding;
use crate::packed::{AT_ONCE_ON_GPU, Packed};
use crate::placement::{Frozen, Placement};
use crate::transfer::upload;

type Result<T> = std::result::Result<T, TchError>;

/// All ranges are those of [`Layout::new`].
pub(super) struct Base {
    pub lora: Option<LoraConfig>,
    /// The type of the blocks' matrices, if they are held as numbers.
    pub kind: Kind,
    /// The pieces that the forward pass uses.
    pub pieces: Vec<Range<usize>>,
    /// The ranges that are held as numbers. The first has the norms and biases, in fp32.
    expanded: Vec<(Range<usize>, Tensor)>,
    /// The source's tensors, in order.
    stored: Vec<StoredTensor>,
}

struct StoredTensor {
    source: FrozenModel,
    index: usize,
    range: Range<usize>,
    encoding: Encoding,
    /// Its copy on the device.
    packed: Option<Packed>,
}

impl StoredTensor {
    fn read(&self, first: usize, len: usize) -> Result<Packed> {
        Packed::read(self.encoding, len, |out| self.source.0.read(self.index, first, out))
    }

    fn whole(&self) -> Result<Packed> {
        match (&self.packed, self.source.0.in_place(self.index)) {
            (Some(packed), _) => Ok(packed.with_bytes(packed.bytes.shallow_clone())),
            // SAFETY: `self.source` keeps the bytes. Frozen weights are only read, by passes that borrow their model.
            (None, Some(bytes)) => unsafe { Packed::borrowing(self.encoding, bytes) },
            (None, None) => self.read(0, self.range.len()),
        }
    }
}

impl Base {
    /// Allocates the part of the model that the placement holds as numbers. The blocks' matrices have the type `kind`.
    pub fn zeros(config: &ModelConfig, lora: Option<LoraConfig>, kind: Kind, placement: &Placement) -> Result<Self> {
        let layout = Layout::new(config);
        let pieces = layout.pieces();
        let held = match placement.frozen() {
            Frozen::Expanded => vec![(0..layout.norms.end, Kind::Float), (layout.matrices, kind)],
            Frozen::Packed { .. } | Frozen::InFiles { .. } => vec![(layout.norms, Kind::Float)],
        };
        let expanded = held
            .into_iter()
            .map(|(range, kind)| Ok((range.clone(), placement.zeros(range.len(), kind)?)));
        Ok(Self {
            lora,
            kind,
            pieces,
            expanded: expanded.collect::<Result<_>>()?,
            stored: Vec::new(),
        })
    }

    /// Fills an expanded model with these values.
    pub fn copy_from(&self, values: &[f32]) -> Result<()> {
        let mut held = self
            .pieces
            .iter()
            .filter_map(|range| Some((&values[range.clone()], self.numbers(range)?)));
        held.try_for_each(|(values, piece)| upload(values, &piece))
    }

    /// Reads the tensors that the placement holds, one by one, and remembers where the others are.
    pub fn read_from(&mut self, source: &FrozenModel, config: &ModelConfig, placement: &Placement) -> Result<()> {
        for (index, (range, encoding)) in source.0.tensors().into_iter().enumerate() {
            let mut tensor = StoredTensor {
                source: source.clone(),
                index,
                range,
                encoding,
                packed: None,
            };
            // A step needs only a few rows of an embedding that is not also the head.
            let is_used_whole = index > 0 || config.tied_embeddings;
            if let Some(numbers) = self.numbers(&tensor.range) {
                for (i, out) in numbers.f_split(AT_ONCE_ON_GPU as i64, 0)?.iter().enumerate() {
                    tensor
                        .read(i * AT_ONCE_ON_GPU, out.numel())?
                        .on(out.device())?
                        .expand_into(out)?;
                }
            } else if matches!(placement.frozen(), Frozen::Packed { .. }) && is_used_whole {
                tensor.packed = Some(tensor.whole()?.on(placement.device())?);
            }
            self.stored.push(tensor);
        }
        Ok(())
    }

    pub fn has_changed(&self) -> bool {
        self.stored.first().is_some_and(|tensor| tensor.source.has_changed())
    }

    fn numbers(&self, range: &Range<usize>) -> Option<Tensor> {
        let (held, values) = self.expanded.iter().find(|(held, _)| held.contains(&range.start))?;
        Some(values.narrow(0, (range.start - held.start) as i64, range.len() as i64))
    }

    /// Returns one tensor or several neighbours. Reads them into main memory if they are only in the files.
    pub fn weight(&self, range: &Range<usize>) -> Result<Weight> {
        if let Some(numbers) = self.numbers(range) {
            return Ok(Weight::Plain(numbers));
        }
        let within = self.stored.iter().filter(|tensor| range.contains(&tensor.range.start));
        Ok(Weight::Packed(within.map(StoredTensor::whole).collect::<Result<_>>()?))
    }

    /// Returns the embeddings of `tokens` `[rows]` on their device, `[rows, dim]` in fp32.
    pub fn embed(&self, tokens: &Tensor, dim: usize) -> Result<Tensor> {
        let shape = [-1, dim as i64];
        if let Some(table) = self.numbers(&self.pieces[0]) {
            let rows = table
                .f_view(shape)?
                .f_index_select(0, &tokens.f_to_device(table.device())?)?;
            return rows.f_to_device(tokens.device());
        }
        let table = &self.stored[0];
        let ids = Vec::<i64>::try_from(tokens.f_to_device(Device::Cpu)?)?;
        let rows = Packed::read(table.encoding, ids.len() * dim, |out| {
            let mut rows = out.chunks_mut(table.encoding.bytes_of(dim)).zip(&ids);
            rows.try_for_each(|(row, id)| table.source.0.read(0, *id as usize * dim, row))
        })?;
        Weight::Packed(vec![rows.on(tokens.device())?])
            .values(Kind::Float)?
            .f_view(shape)?
            .f_detach()
    }
}
