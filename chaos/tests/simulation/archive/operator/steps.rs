//! What the operator does.

use super::*;
use Step::*;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Write,
    Wait,
    Restart,
    DeleteRecords,
    RotateKey,
    DamageObject,
    Repair,
    Restore,
    Drill,
    TakeOver,
    BootOriginal,
    Snapshot,
    ReturnToSnapshot,
    FollowAdvice,
}

pub(super) const FIRST: [Step; 4] = [Restart, Write, Wait, Snapshot];
/// The restart empties the caches, which would hide a missing object.
pub(super) const LAST: [Step; 4] = [Wait, Restart, FollowAdvice, Drill];
pub(super) const CHOICES: [Step; 17] = [
    Wait,
    Wait,
    Restart,
    DeleteRecords,
    RotateKey,
    DamageObject,
    Repair,
    Restore,
    Restore,
    Drill,
    TakeOver,
    BootOriginal,
    BootOriginal,
    Snapshot,
    ReturnToSnapshot,
    ReturnToSnapshot,
    FollowAdvice,
];

impl Site {
    async fn write(&mut self, checker: &mut Checker, count: u64) -> Result<()> {
        for _ in 0..count {
            let number = checker.acknowledged_ms.len() as u64;
            let record = Record::new(ORDERS, value(number)).partition(0);
            let offset = self.world.client.publish(record).await?.offset.unwrap();
            checker.acknowledged_ms.push(self.world.cluster.now_ms());
            ensure!(self.log.insert(offset, number).is_none(), "offset {offset} is used again");
        }
        Ok(())
    }
}

impl Operator {
    pub(super) async fn run(&mut self, step: Step) -> Result<()> {
        if matches!(step, Write) || self.one_in(2) {
            self.write().await?;
            sleep(Duration::from_millis(self.random.random_below(3_000))).await;
        }
        self.checker.check_bucket(&self.site.world.bucket)?;

        match step {
            Write => {}
            Wait => sleep(Duration::from_millis(self.object_age_ms) + TWO_SWEEPS).await,
            Restart => self.restart().await,
            DeleteRecords => self.delete_records().await?,
            RotateKey => {
                self.checker.keys.insert_str(0, &format!("{:064x}\n", self.random.random_u64()));
                std::fs::write(self.key_file.path(), &self.checker.keys)?;
                self.restart().await;
            }
            DamageObject => self.damage_object().await?,
            Repair => Box::pin(self.repair()).await?,
            Restore | Drill => Box::pin(self.restore(matches!(step, Drill))).await?,
            TakeOver => self.take_over().await,
            BootOriginal => self.boot_original().await?,
            Snapshot => self.snapshot = Some((self.site.world.snapshot(), self.site.log.clone())),
            ReturnToSnapshot => self.return_to_snapshot().await?,
            FollowAdvice => self.follow_advice().await?,
        }
        Ok(())
    }

    /// Writes few records, whose objects are merged, or enough for a full object.
    async fn write(&mut self) -> Result<()> {
        let count = if self.one_in(5) { 35 } else { 2 };
        self.site.write(&mut self.checker, count).await
    }

    async fn restart(&mut self) {
        self.configure(&self.site.world);
        self.site.world.start().await;
    }

    async fn delete_records(&mut self) -> Result<()> {
        let before = self.choose(self.site.log.keys().copied().collect()).unwrap_or(0);
        self.checker.forfeited.extend(self.site.log.range(..before).map(|(_, number)| *number));
        Ok(self.site.world.client.admin().delete_records(&ORDERS, 0, before).await?)
    }

    async fn damage_object(&mut self) -> Result<()> {
        let world = &self.site.world;
        let Some((name, bytes)) = self.choose(world.bucket.objects(RECORDS).into_iter().collect()) else {
            return Ok(());
        };
        let mut bytes = bytes.to_vec();
        bytes[20] = bytes[20].wrapping_add(1);
        world.bucket.set_object(&name, self.one_in(2).then(|| bytes.into()));
        self.checker.forfeit_object(&name);
        Ok(world.client.admin().scrub(&[], None, |_| ()).await.map(drop)?)
    }

    /// Loses the only replica, or all but one that lags.
    async fn repair(&mut self) -> Result<()> {
        let cluster = self.site.world.cluster.clone();
        let leader = cluster.leader(&ORDERS, 0).await;
        let lost: Vec<_> = cluster.nodes().filter(|node| (*node == leader) == (self.replicas == 1)).collect();
        if self.replicas > 1 {
            cluster.kill(leader);
            self.write().await?;
            sleep(secs(self.random.random_below(12))).await;
        }
        lost.iter().for_each(|node| cluster.kill(*node));
        lost.iter().for_each(|node| cluster.replace_disk(*node));
        cluster.start(leader).await;
        sleep(secs(3)).await;
        self.checker.check_bucket(&self.site.world.bucket)?;

        let admin = self.site.world.client.admin();
        let (plan, end) = wait_for("a plan", async || {
            let plan = admin.plan_repair().await.ok()?;
            let end = plan.groups.iter().find(|group| group.topic == Some(ORDERS))?.end_offset()?;
            Some((plan, end))
        })
        .await?;
        if self.replicas == 1 {
            // After a return to older disks, the bucket may have other records at the offsets of the destroyed ones.
            self.site.log.retain(|_, number| self.checker.archived.contains(number));
        }
        let mut given_up = self.site.log.split_off(&end);
        given_up.retain(|_, number| self.checker.archived.contains(number) && !self.checker.forfeited.contains(number));
        // Adoption would replace the survivor's copy by a damaged object. The checker sees that the bucket keeps its own.
        let keeps_both = self.checker.has_damaged_objects
            && self.replicas > 1
            && plan.groups.iter().flat_map(|group| &group.archived).any(|archived| {
                let is_named =
                    |offset: &u64| archived.offsets.is_some_and(|(first, end)| (first..end).contains(offset));
                archived.problem.is_some() && given_up.keys().all(is_named)
            });
        ensure!(
            given_up.is_empty() || keeps_both,
            "the bucket has {:?}, which this gives up: {:?}",
            given_up.keys(),
            plan.groups.last()
        );
        for _ in 0..=self.random.random_below(2) {
            admin.repair(&plan, WithoutSurvivor::ContinueEmpty).await?;
        }

        for node in lost {
            cluster.start(node).await;
            sleep(secs(5)).await;
        }
        self.site.world.start().await;
        Ok(())
    }

    /// Restores the cluster on nodes that may have other defaults, with a command that may be interrupted.
    async fn restore(&mut self, is_drill: bool) -> Result<()> {
        let promised = self.promised().await;
        self.site.id = self.site.world.cluster_id();
        if !is_drill {
            self.site.world.stop();
        }

        let mut world = World::after(&self.newest).await;
        self.newest = world.cluster.clone();
        self.configure(&world);
        if self.one_in(2) {
            world
                .cluster
                .nodes()
                .for_each(|node| world.cluster.configure(node, |config| config.retention.ms.0 = Some(5_000)));
        }
        world.start().await;
        if self.one_in(3) {
            let _ = timeout(Duration::from_millis(self.random.random_below(2_000)), world.restore(self.site.id)).await;
            world.stop();
            world.start().await;
        }
        let report = world.restore(self.site.id).await?;

        let point = report.partitions.iter().find(|point| point.topic == ORDERS).context("the topic is missing")?;
        let mut log = self.site.log.clone();
        log.retain(|offset, _| (point.log_start..point.end).contains(offset));
        self.checker.check_log(&promised, &log).context("the restore has less than status has promised")?;
        let original = std::mem::replace(&mut self.site, Site { id: world.cluster_id(), world, log });
        if !is_drill {
            self.originals.push(original);
            self.snapshot = None;
            return Ok(());
        }

        self.check().await.context("in the drill")?;
        let Site { world, id, .. } = std::mem::replace(&mut self.site, original);
        world.stop();
        world.client.close();
        sleep(secs(1)).await;
        world.bucket.objects(&format!("{id:016x}/")).keys().for_each(|name| world.bucket.set_object(name, None));
        Ok(())
    }

    /// Tries to take over an original, which must be refused if only that has some records.
    async fn take_over(&mut self) {
        let Some(index) = self.choose((0..self.originals.len()).collect()) else { return };
        if self.site.world.client.admin().take_over_archive(self.originals[index].id).await.is_ok() {
            self.originals.remove(index);
        }
    }

    /// Lets an original run for a while, with a producer or a clean-up job that was not told of the restore.
    async fn boot_original(&mut self) -> Result<()> {
        let Some(index) = self.choose((0..self.originals.len()).collect()) else { return Ok(()) };
        self.configure(&self.originals[index].world);
        let original = &mut self.originals[index];
        original.world.start().await;
        if self.random.random_below(2) == 1 {
            original.write(&mut self.checker, 2).await?;
        } else if let Some((last, _)) = original.log.last_key_value() {
            let is_only_there = |number: &&u64| !self.site.log.values().any(|own| own == *number);
            self.checker.forfeited.extend(original.log.values().filter(is_only_there));
            original.world.client.admin().delete_records(&ORDERS, 0, last + 1).await?;
        }
        sleep(Duration::from_millis(self.object_age_ms) + TWO_SWEEPS).await;
        original.world.stop();
        Ok(())
    }

    /// Puts the disks back. Clients may write before the nodes reach the bucket.
    async fn return_to_snapshot(&mut self) -> Result<()> {
        let Some((disks, log)) = &self.snapshot else { return Ok(()) };
        let (bucket, is_cut_off) = (self.site.world.bucket.clone(), self.one_in(2));
        bucket.set_faults(StoreFaults { failing_percent: if is_cut_off { 100 } else { 0 }, ..StoreFaults::default() });
        self.site.world.return_to(disks).await;
        self.site.log = log.clone();
        if is_cut_off {
            self.write().await?;
        }
        bucket.set_faults(StoreFaults::default());
        Ok(())
    }
}
