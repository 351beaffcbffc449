//! Launches kernels on libtorch's memory, and on the stream on which libtorch computes.

use std::ffi::CString;

use tch::{Device, Kind, TchError, Tensor};

use super::compile::compile_with_libtorch;
use crate::device::{Loaded, capability};
use crate::kernels::interface::Result;
use crate::kernels::libtorch::current_stream;

/// The constants of `common.cuh`.
pub(super) const PACK: i64 = 8;
pub(super) const WARP: i64 = 32;
pub(super) const MOST_THREADS: i64 = 1024;
/// The most threads of a block in kernels that need no whole row.
pub(super) const THREADS: i64 = 256;
/// CUDA's limit on the second axis of a grid.
const MOST_ROWS: i64 = 65_535;

/// The kernels of one working precision on one GPU.
#[derive(Clone, Copy)]
pub(crate) struct Module {
    gpu: usize,
    kind: Kind,
    loaded: Loaded,
}

impl Module {
    /// Compiles the kernels for a GPU, and loads them for the rest of the process.
    pub fn new(gpu: usize, kind: Kind) -> Result<Self> {
        let code = compile_with_libtorch(kind, capability(gpu)?).map_err(TchError::Torch)?;
        let loaded = Loaded::new(gpu, &code)?;
        Ok(Self { gpu, kind, loaded })
    }

    pub(super) fn launch(self, name: &str, grid: Grid, arguments: &[&dyn Argument]) -> Result {
        let mut bytes = Vec::with_capacity(512);
        for argument in arguments {
            argument.append(self, &mut bytes)?;
        }
        let sizes = [grid.blocks[0], grid.blocks[1], grid.threads].map(|size| size as u32);
        let name = CString::new(name)?;
        // SAFETY: each matrix is a live tensor of this GPU, with its true shape. The callers give each kernel the types and
        // shapes that it declares, which the emulation checks. libtorch reuses freed memory only in the order of this stream.
        unsafe { self.loaded.launch(&name, sizes, current_stream(self.gpu)?, &mut bytes) }
    }
}

/// Launches the kernel of this name with these [`Argument`]s.
macro_rules! launch {
    ($module:expr, $name:ident, $grid:expr, $($argument:expr),+) => {
        $module.launch(stringify!($name), $grid, &[$(&$argument),+])
    };
}
pub(super) use launch;

/// The blocks of a launch, and the threads of each.
#[derive(Clone, Copy)]
pub(super) struct Grid {
    blocks: [i64; 2],
    threads: i64,
}

/// Returns how many parts of `size` hold `count` things.
pub(super) fn parts(count: i64, size: i64) -> i64 {
    (count + size - 1) / size
}

impl Grid {
    /// The blocks of the second axis take further rows in turn, so there may be fewer than asked for.
    pub fn new([across, down]: [i64; 2], threads: i64) -> Self {
        Self {
            blocks: [across, down.clamp(1, MOST_ROWS)],
            threads: parts(threads, WARP) * WARP,
        }
    }

    /// Returns a thread for each pack of a matrix or a flat tensor.
    pub fn by_packs(tensor: &Tensor) -> Self {
        let size = tensor.size();
        let (rows, packs) = (size.iter().rev().skip(1).product(), parts(size[size.len() - 1], PACK));
        let across = parts(packs, THREADS);
        Self::new([across, rows], parts(packs, across))
    }

    /// Returns a block for each row of a matrix, with a thread for each pack.
    pub fn by_rows(matrix: &Tensor) -> Result<Self> {
        let (rows, columns) = matrix.size2()?;
        Ok(Self::new([1, rows], parts(columns, PACK)))
    }

    /// Returns a block for each row of a matrix, whose threads take several packs each.
    pub fn by_long_rows(matrix: &Tensor) -> Result<Self> {
        let (rows, columns) = matrix.size2()?;
        Ok(Self::new([1, rows], parts(columns, 4 * PACK).min(MOST_THREADS)))
    }

    /// Shortens the second axis, so that the grid has about so many threads at most.
    pub fn with_at_most(self, threads: i64) -> Self {
        let [across, down] = self.blocks;
        Self::new([across, down.min(threads / (across * self.threads))], self.threads)
    }

    /// Returns the number of blocks.
    pub fn count(self) -> i64 {
        self.blocks[0] * self.blocks[1]
    }
}

/// An argument of a kernel. Matrices come first, so that no argument needs padding.
pub(super) trait Argument {
    fn append(&self, module: Module, bytes: &mut Vec<u8>) -> Result;
}

/// Becomes a `Matrix` of `common.cuh`. A flat tensor is one row.
impl Argument for &Tensor {
    fn append(&self, module: Module, bytes: &mut Vec<u8>) -> Result {
        let is_known = [module.kind, Kind::Float, Kind::Int64].contains(&self.kind());
        let [rows, columns, stride] = match (&self.size()[..], &self.stride()[..]) {
            _ if !is_known || self.device() != Device::Cuda(module.gpu) => None,
            (&[columns], &[step]) if step == 1 || columns == 1 => Some([1, columns, columns]),
            (&[rows, columns], &[stride, step]) if step == 1 || columns == 1 => Some([rows, columns, stride]),
            _ => None,
        }
        .ok_or_else(|| TchError::Shape(format!("a kernel on cuda:{} cannot take {:?}", module.gpu, self.size())))?;
        let element = self.kind().elt_size_in_bytes() as i64;
        let fields = [self.data_ptr() as i64, rows, columns, stride, element];
        bytes.extend_from_slice(bytemuck::cast_slice(&fields));
        Ok(())
    }
}

impl Argument for Option<&Tensor> {
    fn append(&self, module: Module, bytes: &mut Vec<u8>) -> Result {
        match self {
            Some(tensor) => tensor.append(module, bytes),
            None => {
                bytes.extend_from_slice(bytemuck::cast_slice(&[0_i64; 5]));
                Ok(())
            }
        }
    }
}

macro_rules! by_value {
    ($($kind:ty),+) => {$(
        impl Argument for $kind {
            fn append(&self, _: Module, bytes: &mut Vec<u8>) -> Result {
                bytes.extend_from_slice(bytemuck::bytes_of(self));
                Ok(())
            }
        }
    )+};
}
by_value!(f32, i32, [f32; 4], [f32; 8]);
