//! The cache of keys and values for libtorch's operators. It is allocated once, and each pass writes into it.

use std::ops::Range;

use tch::{TchError, Tensor};

use super::attention_mask::Positions;

pub(crate) struct KvCache {
    pub texts: usize,
    /// The slots of each text. A spare one follows them, which takes the padding.
    pub slots: usize,
    pub blocks: Vec<BlockCache>,
}

impl KvCache {
    pub fn new(layers: usize, texts: usize, slots: usize) -> Self {
        let block = |_| BlockCache {
            slots: slots as i64 + 1,
            tensors: None,
        };
        Self {
            texts,
            slots,
            blocks: (0..layers).map(block).collect(),
        }
    }

    /// Returns a cache over the keys and values of each block, `[texts, kv_heads, slots, hd]` each, which has no spare slot.
    pub fn of(blocks: Vec<[Tensor; 2]>) -> Self {
        let size = blocks.first().map_or(vec![0; 4], |[keys, _]| keys.size());
        let block = |tensors| BlockCache {
            slots: size[2],
            tensors: Some(tensors),
        };
        Self {
            texts: size[0] as usize,
            slots: size[2] as usize,
            blocks: blocks.into_iter().map(block).collect(),
        }
    }

    /// Copies the first `len` slots of the first text to the other ones of the first `texts`.
    pub fn share_start(&self, texts: usize, len: usize) -> Result<(), TchError> {
        for all in self.blocks.iter().filter_map(|block| block.tensors.as_ref()).flatten() {
            let start = all.f_narrow(2, 0, len as i64)?; // [texts, kv_heads, len, hd]
            start
                .f_narrow(0, 1, texts as i64 - 1)?
                .f_copy_(&start.f_narrow(0, 0, 1)?)?;
        }
        Ok(())
    }

    /// Moves the slots of a text between the `dropped` ones and `len` to the start of the `dropped` ones. `rotate`
    /// changes their keys on the way.
    pub fn shift(
        &self,
        text: usize,
        dropped: Range<usize>,
        len: usize,
        rotate: impl Fn(&Tensor) -> Tensor,
    ) -> Result<(), TchError> {
        let moved = (len - dropped.end) as i64;
        let part = |all: &Tensor, first: usize| all.f_select(0, text as i64)?.f_narrow(1, first as i64, moved);
        for [keys, values] in self.blocks.iter().filter_map(|block| block.tensors.as_ref()) {
            part(keys, dropped.start)?.f_copy_(&rotate(&part(keys, dropped.end)?))?;
            // The two ranges may overlap.
            part(values, dropped.start)?.f_copy_(&part(values, dropped.end)?.copy())?;
        }
        Ok(())
    }
}

pub(crate) struct BlockCache {
    slots: i64,
    /// The rotated keys and the values, `[texts, kv_heads, slots, hd]` each. The first pass allocates them.
    tensors: Option<[Tensor; 2]>,
}

impl BlockCache {
    /// Stores new keys and values, `[texts, kv_heads, seq, hd]` each. Returns views of all that these positions may see.
    pub fn with(&mut self, new: [Tensor; 2], positions: &Positions) -> [Tensor; 2] {
        let mut shape = new[0].size();
        shape[2] = self.slots;
        let zeros = |new: &Tensor| Tensor::zeros(&shape[..], (new.kind(), new.device()));
        let tensors = self.tensors.get_or_insert_with(|| new.each_ref().map(zeros));
        let slots = positions
            .slots()
            .map(|slots| slots.unsqueeze(1).unsqueeze(3).expand_as(&new[0]));
        let slots = slots.unwrap_or_else(|| unreachable!("a pass with a cache has slots"));
        [0, 1].map(|i| tensors[i].scatter_(2, &slots, &new[i]).narrow(2, 0, positions.keys()))
    }
}
