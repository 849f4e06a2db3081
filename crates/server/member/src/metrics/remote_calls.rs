//! Counts remote calls: the requests that this member sends to the holders of partitions, and those that it serves.

use procedures::remote::{CallFailure, Service};

use crate::metrics::{Counter, header, line};

const FAILURES: [(CallFailure, &str); 2] = [(CallFailure::NotSent, "not_sent"), (CallFailure::Lost, "lost")];

/// The counters of remote calls.
#[derive(Debug, Default)]
pub(crate) struct RemoteCalls {
    attempted: [Counter; Service::ALL.len()],
    served: [Counter; Service::ALL.len()],
    failed: [Counter; FAILURES.len()],
}

impl RemoteCalls {
    pub(crate) fn count_attempted(&self, service: Service) {
        self.attempted[service as usize].add(1);
    }

    pub(crate) fn count_served(&self, service: Service) {
        self.served[service as usize].add(1);
    }

    pub(crate) fn count_failed(&self, failure: CallFailure) {
        self.failed[failure as usize].add(1);
    }

    pub(super) fn write(&self, out: &mut String) {
        for (name, help, counters) in [
            ("sinew_remote_calls_total", "Calls to other members that hold a partition.", &self.attempted),
            ("sinew_remote_calls_served_total", "Remote calls received from other members.", &self.served),
        ] {
            header(out, name, "counter", help);
            for service in Service::ALL {
                line(
                    out,
                    format_args!("{name}{{service=\"{}\"}} {}", service.name(), counters[service as usize].get()),
                );
            }
        }
        let name = "sinew_remote_call_failures_total";
        header(out, name, "counter", "Remote calls that received no response.");
        for (failure, reason) in FAILURES {
            line(out, format_args!("{name}{{reason=\"{reason}\"}} {}", self.failed[failure as usize].get()));
        }
    }
}
