//! Fits signs to a few vectors by least squares.

/// Keeps the equations solvable if vectors are equal or zero. The vectors have a squared length of hundreds.
const RIDGE: f64 = 1e-3;
/// The least variance that is assumed for what a fit leaves unexplained. Signs are no linear function of their sums, so
/// a close fit is less sure than it looks.
const LEAST_VARIANCE: f64 = 0.05;

/// The factor of one vector in a fit, with its standard error.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub factor: f64,
    pub error: f64,
}

impl Share {
    /// Returns a value that the true factor very likely exceeds.
    pub fn least(self) -> f64 {
        self.factor - 2.0 * self.error
    }
}

/// Fits `signs` to all vectors together, and returns the shares of those in `asked`.
pub(super) fn fit(signs: &[f64], asked: &[Vec<f64>], others: &[&[f64]]) -> Vec<Share> {
    let vectors: Vec<&[f64]> = asked.iter().map(Vec::as_slice).chain(others.iter().copied()).collect();
    let with_each = |one: &[f64]| -> Vec<f64> { vectors.iter().map(|other| dot(one, other)).collect() };
    let inverse = inverted(vectors.iter().map(|one| with_each(one)).collect());
    let products = with_each(signs);
    let factors: Vec<f64> = inverse.iter().map(|row| dot(row, &products)).collect();
    let unexplained = dot(signs, signs) - dot(&factors, &products);
    let variance = match signs.len().saturating_sub(vectors.len()) {
        0 => f64::INFINITY,
        free => (unexplained / free as f64).max(LEAST_VARIANCE),
    };
    let share = |at: usize| Share {
        factor: factors[at],
        error: (variance * inverse[at][at]).sqrt(),
    };
    (0..asked.len()).map(share).collect()
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

/// Inverts a matrix of dot products, with [`RIDGE`] on its diagonal, by Gauss and Jordan. Its pivots are all positive.
fn inverted(mut rows: Vec<Vec<f64>>) -> Vec<Vec<f64>> {
    rows.iter_mut().enumerate().for_each(|(at, row)| row[at] += RIDGE);
    for at in 0..rows.len() {
        let pivot = std::mem::replace(&mut rows[at][at], 1.0);
        let scaled: Vec<f64> = rows[at].iter().map(|value| value / pivot).collect();
        for row in &mut rows {
            let factor = std::mem::replace(&mut row[at], 0.0);
            row.iter_mut()
                .zip(&scaled)
                .for_each(|(value, by)| *value -= factor * by);
        }
        rows[at] = scaled;
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_through_four_points_has_the_textbook_slope_and_error() {
        let slope = fit(&[1.0, 3.0, 2.0, 6.0], &[vec![0.0, 1.0, 2.0, 3.0]], &[&[1.0; 4]])[0];
        // The residuals have the squared sum 4.2, and the places the squared spread 5.
        assert!((slope.factor - 1.4).abs() < 1e-3 && (slope.error - (2.1f64 / 5.0).sqrt()).abs() < 1e-3);
        let nothing = fit(&[1.0; 4], &[vec![0.0; 4]], &[])[0];
        assert!(nothing.factor == 0.0 && nothing.error > 10.0);
    }
}
