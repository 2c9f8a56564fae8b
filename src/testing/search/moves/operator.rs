//! An operator who makes mistakes (`--mistakes`). Each world is a random sequence of actions, and
//! the checks follow each of them.

use anyhow::{Context, Error, Result, ensure};
use quorate_codecs::etcd::{
    AlarmAction, AlarmRequest, AuthNameRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    EmptyRequest, LeaseId, RangeRequest, rpc,
};
use quorate_etcd::mover::{MoveCommand, Overrides};
use quorate_kv::move_state::Phase;
use quorate_sim::disk::DiskImage;

use super::requests::PASSWORD;
use super::{Fault, Nanos, SOURCE, TARGET, TARGET_ID, World, clients, new_cluster};
use crate::cluster::Cluster;

const ACTIONS_PER_WORLD: usize = 12;
/// The time in which quorate must react to a mistake.
const REACTION_TIME: Nanos = Nanos(2_000_000_000);

#[derive(Clone, Copy, Debug)]
enum Action {
    Switch,
    /// Switches while a client has nothing but a keep-alive stream on the source.
    SwitchBesideLockHolder,
    /// Runs a command whether or not it is due.
    AnyStep,
    Restore,
    ReplaceCluster,
    /// Enables authentication with a password that the movers do not know.
    LockOut,
    RemoveSeal,
    DisarmAlarms,
    AnonymousWrite,
    WriteWithPassword,
    RestartLeader,
}

struct Operator<'a> {
    world: World<'a>,
    /// An old state of the source, from before any switch.
    backup: Vec<DiskImage>,
    /// The keys that the target must have.
    keys: Vec<String>,
    /// Whether the last switch claimed that the source's port is closed. It never is.
    has_claimed_closed_port: bool,
    /// Whether the target has had a reason to give up the rollback.
    is_rollback_lost: bool,
}

pub fn run(world: World<'_>) -> Result<()> {
    use Action::*;
    let (backup, keys) = Default::default();
    let mut operator =
        Operator { world, backup, keys, has_claimed_closed_port: false, is_rollback_lost: false };
    operator.begin()?;
    for _ in 0..ACTIONS_PER_WORLD {
        let actions: &[Action] = match operator.is_leading() {
            true => &[
                AnyStep,
                AnyStep,
                Restore,
                ReplaceCluster,
                RemoveSeal,
                DisarmAlarms,
                AnonymousWrite,
                WriteWithPassword,
                WriteWithPassword,
                RestartLeader,
            ],
            false => &[
                Switch,
                Switch,
                Switch,
                SwitchBesideLockHolder,
                LockOut,
                AnyStep,
                Restore,
                ReplaceCluster,
                AnonymousWrite,
                RestartLeader,
            ],
        };
        let action = *operator.world.rng.pick(actions);
        let phase = operator.world.move_state().phase;
        operator.world.record(format!("times {action:?} in the phase {phase:?}"), ());
        operator
            .act(action)
            .and_then(|()| operator.check_service())
            .with_context(|| format!("{action:?} in the phase {phase:?}"))?;
    }
    Ok(())
}

fn add_root(world: &mut World<'_>, password: &str) -> Result<()> {
    let user =
        AuthUserAddRequest { name: "root".into(), password: password.into(), ..Default::default() };
    world.call(SOURCE, rpc::USER_ADD, &user, "")?.map_err(Error::msg)?;
    let role = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    world.call(SOURCE, rpc::USER_GRANT_ROLE, &role, "")?.map(drop).map_err(Error::msg)
}

impl Operator<'_> {
    fn is_leading(&self) -> bool {
        self.world.move_state().phase == Phase::Leading
    }

    fn new_key(&mut self) -> String {
        format!("{:x}", self.world.rng.next_u64())
    }

    /// Starts the move from a source that may have a user, with or without authentication.
    fn begin(&mut self) -> Result<()> {
        let world = &mut self.world;
        let empty_source = new_cluster(1, 1, false)?.back_up();
        // A source with the target's id stands for the target's own address.
        world.clusters[SOURCE].restore(new_cluster(TARGET_ID, 1, false)?.back_up())?;
        world.idle(2500)?;
        ensure!(
            !world.execute(MoveCommand::Check)?,
            "the check accepts this cluster as its own source"
        );
        self.replace_disks(empty_source, 1)?;
        let world = &mut self.world;
        if world.rng.chance(0.6) {
            add_root(world, PASSWORD)?;
            if world.rng.chance(0.4) {
                world.call(SOURCE, rpc::AUTH_ENABLE, &EmptyRequest {}, "")?.map_err(Error::msg)?;
            }
        }
        self.reload().and_then(|()| self.check_service())
    }

    fn reload(&mut self) -> Result<()> {
        self.keys.clear();
        self.backup = self.world.clusters[SOURCE].back_up();
        ensure!(
            self.world.execute(MoveCommand::Start { restart: true })?,
            "no load begins: {}",
            self.world.report()
        );
        Ok(())
    }

    fn act(&mut self, action: Action) -> Result<()> {
        match action {
            Action::Switch => self.switch().map(drop),
            Action::SwitchBesideLockHolder => self.switch_beside_lock_holder(),
            Action::AnyStep => self.run_any_step(),
            Action::Restore => self.restore_source(),
            Action::ReplaceCluster => self.replace_source(),
            Action::LockOut => self.lock_out_movers(),
            Action::RemoveSeal => self.remove_seal(),
            Action::DisarmAlarms => self.disarm_alarms(),
            Action::AnonymousWrite => self.write_to_source(""),
            Action::WriteWithPassword => self
                .world
                .log_in(SOURCE, "root", PASSWORD)
                .and_then(|token| self.write_to_source(&token)),
            Action::RestartLeader => self.restart_leader(),
        }
    }

    fn switch_beside_lock_holder(&mut self) -> Result<()> {
        let token = self.world.log_in_as_operator()?;
        let (conn, _) = self.world.send(
            SOURCE,
            rpc::LEASE_KEEP_ALIVE.encode(&LeaseId { id: 1 }),
            &token,
            false,
        );
        self.world.idle(1100)?;
        ensure!(!self.switch()?, "the switch ignores a keep-alive stream");
        self.world.clusters[SOURCE].close(conn);
        Ok(())
    }

    fn run_any_step(&mut self) -> Result<()> {
        let wrong_finish = MoveCommand::Finish { detach: self.is_leading() };
        ensure!(!self.world.execute(wrong_finish)?, "{wrong_finish:?} succeeds");

        let commands = [
            MoveCommand::BACK,
            MoveCommand::BACK,
            MoveCommand::Rehearse,
            MoveCommand::Start { restart: true },
        ];
        let command = *self.world.rng.pick(&commands);
        self.world.execute(command).map(drop)
    }

    fn restore_source(&mut self) -> Result<()> {
        // With enough writes, the revision does not reveal the restore.
        let write_count = *self.world.rng.pick(&[0, 1, self.keys.len() + 2]);
        self.replace_disks(self.backup.clone(), write_count)?;
        self.expect_reaction()?;
        if self.is_leading() { Ok(()) } else { self.reload() }
    }

    fn replace_source(&mut self) -> Result<()> {
        // A mover fences a strange cluster only where it has seen the source.
        if self.is_rollback_lost {
            return Ok(());
        }

        let id = self.world.rng.between(10, 1 << 60);
        self.replace_disks(new_cluster(id.into(), id, false)?.back_up(), 1)?;
        self.expect_reaction()?;
        ensure!(!self.world.execute(MoveCommand::Check)?, "the check accepts another cluster");
        if !self.is_leading() {
            return self.reload();
        }
        self.replace_disks(self.backup.clone(), 0).and_then(|()| self.expect_reaction())
    }

    fn lock_out_movers(&mut self) -> Result<()> {
        self.world.idle(2000)?; // The last seal is removed meanwhile.
        let token = self.world.log_in_as_operator()?;
        self.world
            .call(SOURCE, rpc::AUTH_DISABLE, &EmptyRequest {}, &token)?
            .map_err(Error::msg)?;
        _ = self.world.call(
            SOURCE,
            rpc::USER_DELETE,
            &AuthNameRequest { name: "root".into() },
            "",
        )?;

        add_root(&mut self.world, "another")?;
        self.world.call(SOURCE, rpc::AUTH_ENABLE, &EmptyRequest {}, "")?.map_err(Error::msg)?;
        self.expect_reaction()?;
        self.replace_disks(self.backup.clone(), 0)?;
        self.world.idle(2500).and_then(|()| self.reload())
    }

    fn remove_seal(&mut self) -> Result<()> {
        let token = self.world.log_in_as_operator()?;
        _ = self.world.call(SOURCE, rpc::AUTH_DISABLE, &EmptyRequest {}, &token)?;
        self.expect_reaction()
    }

    fn disarm_alarms(&mut self) -> Result<()> {
        let token = self.world.log_in_as_operator()?;
        for alarm in self
            .world
            .call(SOURCE, rpc::ALARM, &AlarmRequest::default(), &token)?
            .map_err(Error::msg)?
            .alarms
        {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            self.world.call(SOURCE, rpc::ALARM, &request, &token)?.map_err(Error::msg)?;
        }
        if self.is_rollback_lost { self.expect_reaction() } else { Ok(()) }
    }

    fn restart_leader(&mut self) -> Result<()> {
        let node = self.world.clusters[TARGET].leader().context("the target has no leader")?;
        [true, false].into_iter().try_for_each(|is_down| {
            self.world.set_fault(Fault::Kill { side: TARGET, node }, is_down)
        })?;
        self.world.idle(3000)
    }

    fn switch(&mut self) -> Result<bool> {
        let is_port_closed = self.world.rng.chance(0.5);
        self.has_claimed_closed_port = is_port_closed;
        self.world.execute(MoveCommand::Switch {
            overrides: Overrides { is_port_closed, ..Overrides::NONE },
            pause_max: MoveCommand::PAUSE_MAX,
        })
    }

    /// Replaces the source's data, and writes to it before the movers can see it.
    fn replace_disks(&mut self, disks: Vec<DiskImage>, write_count: usize) -> Result<()> {
        self.world.movers.is_disconnected = true;
        self.world.clusters[SOURCE].restore(disks)?;
        self.world.wait_for("a leader of the source", None, |world| {
            world.clusters[SOURCE].leader().is_some()
        })?;
        self.world.idle(300)?;
        let token = self.world.log_in(SOURCE, "root", PASSWORD)?;
        for _ in 0..write_count {
            let key = self.new_key();
            self.world.put(SOURCE, &key, &token)?.map_err(Error::msg)?;
        }
        self.world.movers.is_disconnected = false;
        Ok(())
    }

    /// A forgotten client writes.
    fn write_to_source(&mut self, token: &str) -> Result<()> {
        let key = self.new_key();
        if self.world.put(SOURCE, &key, token)?.is_err() {
            return Ok(());
        }
        if !self.is_leading() {
            self.keys.push(key);
            return Ok(());
        }
        ensure!(
            self.has_claimed_closed_port && !self.is_rollback_lost,
            "the source accepts a forgotten client's write"
        );
        self.expect_reaction()
    }

    /// Checks that the target notices a mistake in time. In half of the cases a leading target has
    /// writes meanwhile.
    fn expect_reaction(&mut self) -> Result<()> {
        let deadline = self.world.now.plus(REACTION_TIME);
        let token = self.world.log_in(TARGET, "root", PASSWORD)?;
        let burst_size = if self.is_leading() { *self.world.rng.pick(&[0, 5]) } else { 0 };
        while self.world.now < deadline {
            let request = || rpc::PUT.encode(&clients::put("busy", b"", 0));
            let conns = Vec::from_iter(
                (0..burst_size).map(|_| self.world.send(TARGET, request(), &token, true).0),
            );
            self.world.idle(100.min(deadline.since(self.world.now).as_millis()))?;
            conns.into_iter().for_each(|conn| self.world.clusters[TARGET].close(conn));
        }
        ensure!(self.world.report()["alarm"].is_string(), "there is no alarm after two seconds");
        if self.is_leading() {
            self.is_rollback_lost = true;
            for token in
                [self.world.log_in_as_operator()?, self.world.log_in(SOURCE, "root", PASSWORD)?]
            {
                ensure!(
                    self.world.put(SOURCE, "fenced", &token)?.is_err(),
                    "the source is not fenced again"
                );
            }
            ensure!(!self.world.execute(MoveCommand::BACK)?, "the rollback is not blocked");
        } else {
            let is_serving = self.count("any", true, &token)?.is_some()
                || self.count("any", false, &token)?.is_some()
                || self.world.put(TARGET, "any", &token)?.is_ok();
            ensure!(!is_serving, "a copy that differs still serves");
        }
        Ok(())
    }

    /// Reads a key on the target. Returns `None` if the read fails.
    fn count(&mut self, key: &str, serializable: bool, token: &str) -> Result<Option<usize>> {
        let request = RangeRequest { key: key.into(), serializable, ..RangeRequest::default() };
        Ok(self
            .world
            .call(TARGET, rpc::RANGE, &request, token)?
            .ok()
            .map(|response| response.kvs.len()))
    }

    /// Checks that the target serves, has lost nothing, and raises no false alarm.
    fn check_service(&mut self) -> Result<()> {
        self.world
            .wait_for("the load", None, |world| world.move_state().phase != Phase::Loading)?;
        self.world.idle(100)?;
        let key = self.new_key();
        let token = self.world.log_in(TARGET, "root", PASSWORD)?;
        self.world
            .put(TARGET, &key, &token)?
            .map_err(Error::msg)
            .context("the target rejects a write")?;
        self.keys.push(key);
        for key in self.keys.clone().iter().rev() {
            ensure!(
                self.count(key, false, &token)? == Some(1),
                "a linearizable read misses the acknowledged key {key}"
            );
        }
        let pause_ms = self.world.rng.between(300, 1500);
        self.world.idle(pause_ms)?;
        let alarm = self.world.report()["alarm"].take();
        ensure!(alarm.is_string() == self.is_rollback_lost, "the alarm is {alarm}");
        Ok(())
    }
}

#[test]
fn the_mover_notices_an_operators_mistakes() {
    run(World::new(1, false, &mut Default::default()).unwrap()).unwrap();
}
