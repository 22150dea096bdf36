//! Interfaces to the operating system. Most applications need only [`Clock`] and [`Entropy`].

pub mod transport;

pub use seams::{
    Address, BoxFuture, CallError, Clock, Compute, Duplex, Entropy, Inline, OsEntropy, ShiftedClock, SystemClock,
    TaskGroup, ThreadPool, Wire, compiled_once, duplex, next_u64, offload,
};
#[expect(deprecated, reason = "released paths")]
pub use transport::{Method, Service, Transport};

/// Wall-clock time.
pub mod clock {
    pub use seams::clock::{Clock, ShiftedClock, SystemClock};
}

/// Thread pools for blocking work.
pub mod compute {
    pub use seams::compute::{Compute, Inline, ThreadPool, offload};
}

/// Random numbers.
pub mod entropy {
    pub use seams::entropy::{Entropy, OsEntropy, next_u64};
}

/// Atomic replacement of files.
pub mod files {
    pub use seams::files::{
        edit, read_text, remove, remove_partial, replace, replace_by, replace_with_mode, sync_directory_of,
    };
}

/// Counters and histograms.
pub mod meters {
    pub use seams::meters::{BOUNDS, Counter, Distribution, Durations};
}

/// Child processes.
pub mod process {
    pub use seams::process::{ChildProcess, Signal, last_lines};
}

/// Temporary directories.
pub mod scratch {
    pub use seams::scratch::ScratchDirectory;
}

/// Measurement of the CPU time and waiting time of each pipeline stage.
pub mod stages {
    pub use seams::stages::{Activity, ActivityGuard, Stage, activities, enable};
}

/// Spawning and grouping of asynchronous tasks.
pub mod tasks {
    pub use seams::tasks::{TaskGroup, spawn};
}

/// OpenTelemetry spans.
pub mod traces {
    pub use seams::traces::{Arrival, Call, Parent, Span, SpanKind, are_on, turn_on};
}
