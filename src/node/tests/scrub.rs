//! The scrubber: its schedule, its rate, restarts, and scrubs at an operator's request.

use super::{
    reassignments::wait_until,
    storage_reports::{admin_of, damage_record, filled_world, metric, report_of},
    *,
};
use highwater_client::{Code, ScrubState};
use highwater_protocol::{
    api::{BackgroundTask, ScrubStatus},
    limits,
};
use tokio::time::sleep;

const WEEK_MS: i64 = limits::SCRUB_INTERVAL_MS_DEFAULT.cast_signed();

fn status(node: &Node) -> ScrubStatus {
    node.controller().replica_health().storage_of(node.id()).unwrap_or_default().scrub
}

async fn restart(world: &mut World) {
    world.crash(0);
    world.start(0).await;
    within_secs(30, world.node(0).serving()).await;
}

#[tokio::test(start_paused = true)]
async fn scheduled_scrub_finds_unread_damage_within_a_week_and_the_repair_stays_visible() {
    run_local(async {
        let (world, _) = filled_world(3, 341, |_| ()).await;
        damage_record(&world, 2);
        world.jump_clocks(WEEK_MS * 6 / 10);

        let is_repaired = || {
            let report = report_of(world.node(0));
            let counts = report.storage.iter().map(|it| (it.damage_found, it.damage_repaired, it.scrub.passes));
            report.is_healthy() && counts.eq([(0, 0, 1), (0, 0, 1), (1, 1, 1)])
        };
        wait_until("node 1 knows of the repair", is_repaired).await;
        assert_eq!(["damage_found_total", "damage_repaired_total"].map(|it| metric(world.node(2), it)), [1, 1]);
        assert!(metric(world.node(2), "scrub_bytes_total") > 4_000_000);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn restarts_neither_postpone_nor_repeat_a_scrub_and_the_disk_is_idle_between_passes() {
    run_local(async {
        let (mut world, _) = filled_world(1, 343, |_| ()).await;
        for passes in [0, 1, 1, 1, 2] {
            world.jump_clocks(WEEK_MS * 4 / 10);
            restart(&mut world).await;
            sleep(secs(30)).await;
            assert_eq!(status(world.node(0)).passes, passes);
        }

        sleep(secs(60)).await;
        let disk = &world.servers[0].disk;
        let before = (disk.bytes_read(), disk.syncs());
        sleep(secs(400)).await;
        assert_eq!((disk.bytes_read(), disk.syncs()), before);
        assert!(metric(world.node(0), "scrub_completed_timestamp_seconds") > 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn scrubber_with_an_interval_of_zero_runs_only_on_request() {
    run_local(async {
        let (world, _) = filled_world(1, 345, |config| config.log.scrub_interval_ms = 0).await;
        world.jump_clocks(WEEK_MS * 6 / 10);
        sleep(secs(30)).await;
        assert_eq!(status(world.node(0)), ScrubStatus::default());

        let scrubs = admin_of(world.node(0)).await.scrub(&[], None, |_| {}).await.unwrap();
        assert!(scrubs[0].is_intact() && scrubs[0].storage.scrub.completed_bytes > 4_000_000, "{scrubs:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requested_scrub_keeps_to_its_rate_continues_after_a_restart_and_can_be_sped_up() {
    const RATE: u64 = 100_000;
    run_local(async {
        let (mut world, _) = filled_world(1, 347, |_| ()).await;
        admin_of(world.node(0)).await.start_scrub(&[], Some(RATE)).await.unwrap();
        sleep(secs(45)).await;
        let before = status(world.node(0)).progress.unwrap();
        assert!((1_000_000..45 * RATE + (1 << 20)).contains(&before.bytes_done), "{before}");
        assert!(before.seconds_left.is_some() && metric(world.node(0), "scrub_remaining_bytes") > 0, "{before}");

        restart(&mut world).await;
        wait_until("the scrub continues", || status(world.node(0)).progress.is_some()).await;
        let after = status(world.node(0));
        assert_eq!(after.requested_rate, Some(RATE));
        assert!(after.progress.unwrap().bytes_done >= before.bytes_done / 2, "{after:?}");

        let admin = admin_of(world.node(0)).await;
        let scrubs = within_secs(3, admin.scrub(&[], Some(0), |_| {})).await.unwrap();
        assert!(scrubs[0].is_intact() && scrubs[0].storage.scrub.passes == 1, "{scrubs:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn scrub_that_cannot_finish_within_its_interval_is_reported_as_behind() {
    run_local(async {
        let configure = |config: &mut Config| {
            config.log.scrub_interval_ms = 60_000;
            config.log.scrub_bytes_per_s = 32 << 10;
        };
        let (world, _) = filled_world(1, 349, configure).await;
        let node = world.node(0);
        let behind = || report_of(node).storage[0].behind.clone();
        sleep(secs(60)).await;
        assert_eq!(behind(), []);

        wait_until("the scrub is overdue", || behind() == [BackgroundTask::Scrub]).await;
        assert_eq!(metric(node, r#"background_task_behind{task="scrub"}"#), 1);
        admin_of(node).await.scrub(&[], Some(0), |_| {}).await.unwrap();
        wait_until("the node is healthy", || report_of(node).is_healthy()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requested_scrub_reports_repairs_and_unreachable_nodes_and_rejects_unknown_ones() {
    run_local(async {
        let (mut world, _) = filled_world(3, 351, |_| ()).await;
        let admin = admin_of(world.node(0)).await;
        let error = admin.scrub(&[NodeId(9)], None, |_| {}).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::BadRequest));

        damage_record(&world, 1);
        let mut polls = 0;
        let scrubs = admin.scrub(&[NodeId(2)], None, |_| polls += 1).await.unwrap();
        let [scrub] = &scrubs[..] else { panic!("{scrubs:?}") };
        assert!(scrub.is_intact() && polls > 0, "{scrub:?}");
        assert_eq!((scrub.damage_found, scrub.damage_repaired, status(world.node(0)).passes), (1, 1, 0));

        world.crash(2);
        let scrubs = admin.scrub(&[], None, |_| {}).await.unwrap();
        assert!(scrubs[0].is_intact() && matches!(scrubs[2].state, ScrubState::Failed(_)), "{scrubs:?}");
    })
    .await;
}
