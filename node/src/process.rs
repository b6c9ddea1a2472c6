//! What Linux reports about a process in `/proc`. A process is given by its id, or as `self`.

use std::fmt::Display;

/// The fields of `/proc/PID/status`.
#[derive(Debug)]
pub struct ProcessStatus(String);

impl ProcessStatus {
    /// `None` if the process has ended, or without `/proc`.
    pub fn read(process: impl Display) -> Option<ProcessStatus> {
        read(process, "status").map(ProcessStatus)
    }

    /// The value of a field such as `Uid`.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    }

    /// The value of a field such as `VmRSS`, in bytes.
    #[must_use]
    pub fn bytes(&self, name: &str) -> Option<u64> {
        Some(self.field(name)?.strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
    }

    /// Whether a set of signals such as `SigIgn` contains the signal with this number.
    #[must_use]
    pub fn has_signal(&self, name: &str, signal: i32) -> bool {
        let set = self.field(name).and_then(|set| u64::from_str_radix(set, 16).ok());
        set.is_some_and(|set| (set >> (signal - 1)) & 1 == 1)
    }
}

/// Some fields of `/proc/PID/stat`.
#[derive(Debug)]
pub struct ProcessStat {
    /// The name of the program.
    pub name: String,
    /// Whether all threads have ended, so that only the exit status remains.
    pub has_ended: bool,
    /// The id of the parent process.
    pub parent: i32,
    /// The id of the process group.
    pub group: i32,
    /// The process group in the foreground of the process's terminal; -1 without a terminal.
    pub foreground_group: i32,
    /// The time of the start, in clock ticks since the boot.
    pub started: u64,
}

impl ProcessStat {
    /// `None` if there is no such process, or without `/proc`.
    pub fn read(process: impl Display) -> Option<ProcessStat> {
        ProcessStat::parse(&read(process, "stat")?)
    }

    fn parse(stat: &str) -> Option<ProcessStat> {
        // The name may contain spaces and parentheses.
        let (name, rest) = stat.split_once(" (")?.1.rsplit_once(") ")?;
        let fields = Vec::from_iter(rest.split(' '));
        let &[state, parent, group, _session, _terminal, foreground_group, ..] = fields.as_slice() else { return None };
        let threads: u64 = fields.get(THREADS_FIELD)?.parse().ok()?;

        Some(ProcessStat {
            name: name.to_owned(),
            // The state is that of the main thread, which may end before the others.
            has_ended: matches!(state, "Z" | "X") && threads <= 1,
            parent: parent.parse().ok()?,
            group: group.parse().ok()?,
            foreground_group: foreground_group.parse().ok()?,
            started: fields.get(STARTED_FIELD)?.parse().ok()?,
        })
    }
}

/// Both files contain the program's name, which need not be UTF-8.
fn read(process: impl Display, file: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{process}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

// Indexes in `/proc/PID/stat`, where 0 is the state that follows the name.
const THREADS_FIELD: usize = 17;
const STARTED_FIELD: usize = 19;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_read_whatever_its_name_is() {
        let parse = |state, threads| {
            let stat = format!("7 (a) S (b) {state} 3 5 5 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 {threads} 0 12345 1 2 3\n");
            ProcessStat::parse(&stat).expect("valid")
        };

        let stat = parse("S", 1);
        assert_eq!((stat.name.as_str(), stat.parent, stat.group, stat.foreground_group), ("a) S (b", 3, 5, -1));
        assert_eq!(stat.started, 12345);
        assert_eq!([stat.has_ended, parse("Z", 2).has_ended, parse("Z", 1).has_ended], [false, false, true]);
    }

    #[test]
    fn a_status_has_sizes_and_sets_of_signals() {
        let status = ProcessStatus("VmRSS:\t    12 kB\nSigIgn:\t0000000000000101\n".to_owned());
        assert_eq!((status.bytes("VmRSS"), status.field("Vm")), (Some(12 << 10), None));
        assert_eq!([1, 2, 9].map(|signal| status.has_signal("SigIgn", signal)), [true, false, true]);
    }
}
