//! The audit log's entries for administrative requests: who has changed what, with the new values.

use crate::Broker;
use highwater_protocol::api::{Kind, Message, Refused, audit::TopicNames};

impl Broker {
    /// Runs an administrative request, and logs it with its outcome.
    pub(crate) async fn audited<T>(
        &self,
        operations: Vec<String>,
        run: impl Future<Output = Result<T, Refused>>,
    ) -> Result<T, Refused> {
        let mut pending = PendingAudit { broker: self, operations };
        let result = run.await;
        for operation in std::mem::take(&mut pending.operations) {
            self.audit.change(self.caller(), &operation, result.as_ref().map(drop));
        }
        result
    }

    /// Returns a request's entries in the audit log.
    pub(crate) fn describe_request(&self, request: &Message) -> Vec<String> {
        // A mirror sends these all the time.
        if matches!(request.kind(), Kind::MirrorOffsets | Kind::ImportGroup) && self.caller().principal().is_system() {
            return Vec::new();
        }
        let name = |id| self.controller.metadata().name_of(id).map_or_else(|| id.to_string(), ToString::to_string);
        request.audit_entries(&TopicNames(&name))
    }
}

/// Guard that logs a request which is cancelled while it runs: it may still take effect.
struct PendingAudit<'a> {
    broker: &'a Broker,
    operations: Vec<String>,
}

impl Drop for PendingAudit<'_> {
    fn drop(&mut self) {
        for operation in &self.operations {
            let operation = format!("{operation} (cancelled; it may have taken effect)");
            self.broker.audit.change(self.broker.caller(), &operation, Ok(()));
        }
    }
}
