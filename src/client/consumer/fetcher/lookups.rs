//! Resolves the positions of cursors, such as the earliest record or a time, to offsets.

use super::{CompletedRequest, Fetcher};
use crate::{
    LIST_OFFSETS_TIMEOUT, RequestError,
    connection::{cluster::Route, requests::TypedRequest},
    consumer::{cursors::FetchTarget, rejections::RejectionOffsets},
};
use futures_util::future::FutureExt;
use highwater_protocol::{
    api::{ListOffsets, OffsetQuery, OffsetResult},
    clock,
    types::{NodeId, Position, TopicPartition},
    wire::Frame,
};
use tokio::time::Instant;

/// Offset lookup for one partition: its cursor, the position to resolve, and the leader that received the request.
pub(super) type OffsetLookup = (FetchTarget, Position, Route);

/// Offset lookup in flight: the id of its request, the leader that received it, and the time of sending.
pub(super) struct InFlightLookup {
    id: u64,
    pub(super) route: Route,
    pub(super) sent_at: Instant,
}

impl Fetcher {
    pub(super) fn send_offset_lookups(&mut self, node: NodeId, lookups: Vec<OffsetLookup>) {
        let partitions = lookups.iter().map(|(target, at, _)| {
            let TopicPartition { topic, partition } = target.partition;
            OffsetQuery { topic, partition, position: *at }
        });
        let request = ListOffsets { partitions: partitions.collect() };

        let id = self.next_id;
        let at = clock::now();
        self.next_id += 1;
        let in_flight_entry = |(target, _, leader): &OffsetLookup| {
            ((target.partition, target.version), InFlightLookup { id, route: *leader, sent_at: at })
        };
        self.lookups.extend(lookups.iter().map(in_flight_entry));
        lookups.iter().for_each(|(target, _, route)| self.shared.count_partition_request(target.partition, *route));

        let inner = self.shared.inner.clone();
        let response =
            async move { inner.cluster.call(node, request, inner.request_timeout.min(LIST_OFFSETS_TIMEOUT)).await };
        self.pending_requests
            .push(response.map(move |response| CompletedRequest::Offsets(id, node, lookups, response)).boxed());
    }

    pub(super) fn handle_lookup_response(
        &mut self,
        id: u64,
        node: NodeId,
        lookups: &[OffsetLookup],
        response: Result<Frame, RequestError>,
    ) {
        // If the lookup was sent to another leader meanwhile, only that leader's response counts.
        let is_current = |(target, ..): &OffsetLookup| {
            let key = (target.partition, target.version);
            self.lookups.get(&key).is_some_and(|lookup| lookup.id == id) && self.lookups.remove(&key).is_some()
        };
        let is_current: Vec<bool> = lookups.iter().map(is_current).collect();
        match response.and_then(|frame| ListOffsets::response(frame.message)) {
            Ok(listed) => {
                let results = lookups.iter().zip(listed.partitions).zip(is_current);
                self.handle_lookup_results(results.filter_map(|(response, is_current)| is_current.then_some(response)));
            }
            Err(error) => {
                for (target, ..) in lookups {
                    self.shared.report_rejected_login(target.partition, target.version, &error);
                }
                self.handle_node_failure(node, &error);
            }
        }
    }

    fn handle_lookup_results<'a>(&self, results: impl Iterator<Item = (&'a OffsetLookup, OffsetResult)>) {
        for ((target, _, route), result) in results {
            match result.error {
                None => {
                    self.shared.clear_rejection(target.partition);
                    self.shared.cursors.lock().apply_resolved_offset(target.partition, target.version, result.offset);
                }
                Some(rejection) => {
                    let offsets = RejectionOffsets { nearest: result.offset, high_watermark: None };
                    self.shared.handle_rejection(*target, *route, offsets, &rejection);
                }
            }
        }
        self.shared.notify_start_offsets_ready();
    }
}
