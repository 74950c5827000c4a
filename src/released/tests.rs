use crate::{client::Code, limits};
use std::panic::{RefUnwindSafe, UnwindSafe};

#[test]
fn released_constants_keep_their_values() {
    assert!(matches!(Code::from(29), Code::NotHome));
    assert_eq!(limits::CONNECTIONS_MAX, 10_000);
    assert_eq!((limits::HOME_GROUPS, limits::GROUPS_PER_HOME_MAX), (16, 10_000));
}

#[test]
#[expect(unused_imports, reason = "that the paths resolve is what is tested")]
fn documented_paths_of_earlier_releases_resolve() {
    use crate::{
        batch::place,
        config::Keep,
        limits::{
            ANSWER_HEAD_BYTES_MAX, CLOCK_APART_MS_MAX, CLOCK_DOUBT_MS, CONNECTIONS_KEPT, FIRES_PER_MESSAGE_MAX,
            FRAME_HEAD_BYTES_MAX, NAMED_IN_METRICS_MAX, PATIENCE_MS_MAX, QUEUE_DYING_MAX, QUEUE_PAUSE_MS_MAX,
            QUEUE_TABLES_BYTES_MAX,
        },
        testing::link::{Door, set_door},
    };
    use highwater_raft::{
        clock::let_time_pass,
        env::AnyId,
        group::Host,
        machine::{At, Head},
        sabotage::{Bug, on},
        testing::{disk::OldCopy, fuzz::replacement, wire::Weather},
        transport::{
            detector::{Beat, Ended, Life, Vouch, Vouched},
            quic::Trouble,
            rpc::Answer,
            tls::{Identity, named, told},
        },
    };
}

#[test]
fn broker_methods_of_earlier_releases_resolve() {
    use crate::{
        NodeId,
        client::ConsumeError,
        config::{Config, Listeners},
        embed::LocalDialer,
        testing::{TestCluster, link::SimDialer},
        tls::Identity,
        wire::{Frame, Header, Standing, Verdict, memory_connection, quic::Way},
    };

    let _ = (ConsumeError::goes_on, Config::names_its_node, Config::remarks, Listeners::of_a_file, Identity::ends_s);
    let _ = LocalDialer::elsewhere;
    let _ = |dialer: LocalDialer, node: NodeId| dialer.reached_by(node, || memory_connection().0);
    let _ = (TestCluster::deafen_clients, SimDialer::deafen, SimDialer::join, SimDialer::part);
    let _ = (Frame::encode_head, Header::decode_up_to, Header::rest_len, Verdict::brief);
    let _ = (Standing::Before, Standing::Done, Standing::Lost, Way::Network, Way::to);
}

#[test]
fn raft_methods_of_earlier_releases_resolve() {
    use highwater_raft::{
        env::{Env, TaskSet},
        group::{self, Host},
        log::{self, Directory},
        testing::{
            disk::SimDisk,
            wire::{Weather, Wire},
        },
        transport::{detector::Machine, quic::QuicNetwork, rpc::Rpc},
    };

    let _ = (Env::dawdle, Env::let_dawdle, Env::seed_dialling, TaskSet::be_late, TaskSet::keep);
    let _ = (group::Group::stand_first, Host::found, Host::let_go);
    let _ = (Directory::is_low, Directory::measure, Directory::note, Directory::noted);
    let _ = (log::Group::may_cut, |group: log::Group| group.condemn("reason"));
    let _ = (Machine::lives, Rpc::tell, QuicNetwork::troubles);
    let _ = (QuicNetwork::refused, QuicNetwork::refused_as_double, QuicNetwork::refused_as_older_copy);
    let _ = (SimDisk::copy, SimDisk::drag, SimDisk::fail_nothing, SimDisk::holding);
    let _ = (Weather::CALM, Wire::name, Wire::set_weather, Wire::set_weather_of);
}

#[test]
fn types_released_as_unwind_safe_remain_so() {
    use crate::{client::TokioHost, testing::link::SimDialer};
    use highwater_raft::{
        env::TaskSet,
        testing::{
            network::{Hub, SimNetwork},
            wire::{Host, Wire},
        },
    };

    fn assert_unwind_safe<T: UnwindSafe + RefUnwindSafe>() {}
    assert_unwind_safe::<(TokioHost, SimDialer, TaskSet, Hub, SimNetwork, Host, Wire)>();
}

#[test]
#[expect(unused_imports, reason = "that the paths resolve is what is tested")]
fn hidden_modules_resolve() {
    use crate::{
        api, auth, broker, connect::connect, consumer_group, controller, gateway, group, health, metrics, partition,
        peer, queue, quota, replica, routing, runtime, sabotage, sasl, session, transaction, wire,
    };
    #[cfg(feature = "cli")]
    use crate::{chaos, cli};
}

#[tokio::test]
async fn in_process_accepts_the_arguments_of_every_release() {
    use crate::{
        Client,
        client::{ConnectError, LocalNode},
        node::Node,
    };

    async fn generic<N: LocalNode>(nodes: &[N]) -> Result<Client, ConnectError> {
        Client::in_process(nodes).await
    }

    let shared: Vec<std::sync::Arc<Node>> = Vec::new();
    let results = [
        // Up to 0.1.2, the signature named the type of the nodes.
        Client::in_process([]).await,
        Client::in_process(&[]).await,
        Client::in_process(None).await,
        Client::in_process(shared.iter().map(AsRef::as_ref)).await,
        tokio::spawn(Client::in_process(Vec::new())).await.unwrap(),
        // In 0.1.3, it became a parameter.
        Client::in_process::<Node>([]).await,
        generic::<Node>(&[]).await,
    ];
    for result in results {
        assert!(matches!(result, Err(ConnectError::NoBootstrap)));
    }
}

/// A private item or import of the same name would silently hide an alias, so each alias is listed.
#[test]
#[expect(unused_imports, reason = "that the paths resolve is what is tested")]
fn hidden_paths_of_earlier_releases_resolve() {
    {
        use crate::api::{OffsetAnswer, Standing};
    }
    {
        use crate::wire::{
            Gate, HEAD_BYTES_MAX, Link, LinkClosed, LinkReceiver, LinkSender, OffsetAnswer, Standing,
            quic::{FRAME_STALL_MAX, IDLE_MAX, KEEP_ALIVE, LINKS_MAX, NEEDS_CERTIFICATE, Way, take_large_packets},
        };
    }
    {
        use crate::{
            auth::{Admission, Right},
            broker::{Acquired, classic::Who},
            gateway::{admin::Admin, native::Native},
            metrics::{Families, OfGroup, OfListener, OfTopic, PeerState, Pool, Reason},
            peer::{Answer, Desk, Entries, clocks::Others, marks::Span},
            runtime::{Courier, CourierError, Lost, Phases, guard, keep, vital, words},
            session::{Ground, Polled, Push},
        };
    }
    {
        use crate::consumer_group::{
            Committed, Listed,
            classic::{Description, Join, Joined, Member, Overview, Sync, Synced, Who, Wrong},
        };
    }
    {
        use crate::consumer_group::machine::{
            Assigned, Committed, Opaque, Reconciled, Refusal, TopicFacts, coordinator_of,
        };
    }
    {
        use crate::group::{
            Groups, Listed, Surroundings,
            machine::{HomeMachine, Join, Refusal, home_of},
        };
    }
    {
        use crate::controller::{
            Ailing, Ailment, Answer, Executed, ReplicaTrouble,
            machine::{Purpose, RaiseLevel, Refusal, Swapped, TakeProducerBlock},
            placement::Load,
            reconcile::Step,
        };
    }
    {
        use crate::partition::{
            Around, Found, Grant, Marks, Park, Read, Served, TailLog, Why,
            machine::{
                Attach, Became, Burial, BuryBy, Change, Counts, Cursor, Detach, Dying, Effect, Refusal, State, Step,
                Steps,
            },
        };
    }
    {
        use crate::replica::{
            Domain, Doorman, Entry, Fence, Fired, Identity, Keeper, Noted, Parked, Post, Queue, Status, Waiter, WakeAt,
            Why,
        };
    }
}
