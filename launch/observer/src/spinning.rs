//! How long an idle thread of libtorch spins before it sleeps.
//!
//! OpenMP spins for milliseconds by default. If another program takes a core, two threads share one, and each spins while
//! the other has work. A small model then trains tens of times slower. OpenMP reads its setting when it is loaded, so the
//! setting must be in the environment with which a program starts.

/// Returns the variable and value for a short spin, unless the user has chosen how threads wait.
#[must_use]
pub fn short_spin() -> Option<(&'static str, &'static str)> {
    const COUNT: &str = "GOMP_SPINCOUNT";
    let is_chosen = [COUNT, "OMP_WAIT_POLICY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    (!is_chosen).then_some((COUNT, "1000"))
}
