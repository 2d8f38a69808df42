//! Starts, changes and stops the access log of a running node.

use std::io;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use weir_base::log_template::CapturedHeaders;
use weir_config::{AccessLog, LogDestination, LogReceiver};
use weir_telemetry::access_log::SenderSettings;
use weir_telemetry::access_log::format::LineFormat;
use weir_telemetry::stats::LogStats;

use super::record_outputs::open_lines;
use super::{AccessLogOutput, LogTarget, Syslog, WriterCommand, line_format};

/// Shows and replaces the settings of the access log; clones share them.
#[derive(Clone, Default)]
pub struct AccessLogSwitch {
    /// Weak, because the log thread ends when the last sender is dropped.
    pub(super) commands: Weak<SyncSender<WriterCommand>>,
    pub(super) senders: Arc<SenderSettings>,
    pub(super) output: Arc<ArcSwapOption<AccessLogOutput>>,
    pub(super) stats: Arc<LogStats>,
}

impl AccessLogSwitch {
    /// Returns the settings of the access log, if there is one.
    #[must_use]
    pub fn output(&self) -> Option<Arc<AccessLogOutput>> {
        self.output.load_full()
    }

    /// Replaces the access log. Lines of requests that have ended go to the old one.
    ///
    /// # Errors
    /// If the target cannot be opened or the log thread hangs; the old log then stays in use.
    pub fn set(&self, output: Option<AccessLogOutput>) -> io::Result<()> {
        let lines = output
            .as_ref()
            .map(|output| open_lines(output, &self.stats));
        let command = WriterCommand::Replace(lines.transpose()?.map(Box::new));
        let commands = self.commands.upgrade();
        if commands.is_none_or(|commands| commands.try_send(command).is_err()) {
            return Err(io::Error::other("the log thread does not respond"));
        }
        let captured = output.as_ref().map(AccessLogOutput::captured);
        let sample = output.as_ref().map(|output| output.sample);
        self.senders.set(sample, captured.unwrap_or_default());
        self.output.store(output.map(Arc::new));
        Ok(())
    }
}

impl AccessLogOutput {
    /// Returns the headers whose values its lines have.
    pub(super) fn captured(&self) -> CapturedHeaders {
        match &self.format {
            LineFormat::Template(template) => template.captured(),
            _ => CapturedHeaders::default(),
        }
    }
}

impl From<&AccessLog> for AccessLogOutput {
    fn from(log: &AccessLog) -> AccessLogOutput {
        let target = match &log.destination {
            LogDestination::File(path) => LogTarget::File(path.clone()),
            LogDestination::Syslog(receiver) => {
                let facility = log.facility.number();
                LogTarget::Datagrams(receiver.clone(), Some(Syslog { facility }))
            }
            LogDestination::Udp(address) => LogTarget::Datagrams(LogReceiver::Udp(*address), None),
        };
        let format = match (&log.template, log.format) {
            (Some(template), _) => LineFormat::Template(Arc::new(template.clone())),
            (None, format) => line_format(format),
        };
        AccessLogOutput {
            target,
            format,
            sample: log.sample,
        }
    }
}
