//! The priority of the threads that compute.

/// The priority of the threads (nice value, from 0 to 19). If such a thread competes with an ordinary one for a core,
/// it gets a quarter of the time instead of half.
#[cfg(target_os = "linux")]
const NICE: i32 = 5;

/// Lowers the priority of this thread, so that the protocol's threads go first. A late decision delays all members, a
/// late gradient step only this peer. The threads of libtorch inherit the priority.
pub fn lower_priority() {
    // On Linux this concerns the calling thread alone. If it fails, training goes on with the usual priority.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "could not lower a computing thread's priority");
    }
}
