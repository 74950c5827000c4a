//! The steps that change the guests' credentials, and log in with them.

use super::Run;
use crate::{
    clients::sessions::{KAFKA_CLIENT_ID, Session, mechanisms},
    script::{Attempt, Flaw, Pick, UserEdit},
    spec::{
        NODES, SECOND,
        logic::Window,
        logins::{Credential, GUESTS, Login, Proof, UserChange},
        quotas::{Connection, Limit},
        record::Protocol,
    },
};
use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use highwater_protocol::sasl::token;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time in which a node closes a connection whose credential has ended.
const CLOSING_MS: u64 = SECOND;
/// The age at which a guest leaves, before any protocol's idle timeout.
const STAY_MAX: Duration = Duration::from_secs(50);
/// The time in which a node notices that a client has gone.
const LEAVING_TIME: Duration = Duration::from_millis(20);

/// An open connection of a guest.
pub(super) struct Visit {
    pub login: Login,
    pub session: Session,
    via: Protocol,
    mechanism: &'static str,
    since: Instant,
}

fn with_wrong_secret(credential: &Credential) -> Credential {
    let mut secret = credential.secret.clone();
    let other = if secret.pop() == Some('0') { '4' } else { '0' };
    Credential { secret: format!("{secret}{other}"), ..credential.clone() }
}

impl Run {
    fn new_credential(&mut self, user: &str, proof: Proof, lifetime_ms: Option<u64>) -> Credential {
        let (secret, expiry_ms) = match proof {
            Proof::Token => (token::generate().1, lifetime_ms.map(|ms| self.bed.now_ms() + ms)),
            _ => (format!("secret {} of {user}", self.bed.next_number()), None),
        };
        let credential = Credential { user: user.into(), proof, secret, expiry_ms };
        self.issued.push(credential.clone());
        credential
    }

    /// Picks a credential that a guest has or has had. It prefers those that still exist.
    fn pick_credential(&self, pick: Pick, is_wanted: impl Fn(Proof) -> bool) -> Option<Credential> {
        let certificates = GUESTS.map(|user| Credential {
            user: user.into(),
            proof: Proof::Certificate,
            secret: String::new(),
            expiry_ms: None,
        });
        let existing = &self.model.accounts.credentials;
        let all = existing.iter().chain(existing).chain(&self.issued).chain(&certificates);
        pick.of(all.filter(|credential| is_wanted(credential.proof))).cloned()
    }

    pub(super) async fn alter_users(&mut self, edits: &[UserEdit]) -> Result<()> {
        let mut changes = Vec::new();
        for edit in edits.iter().cloned() {
            match edit {
                UserEdit::Add(user, proof, lifetime_ms) => {
                    changes.push(UserChange::Add(self.new_credential(&user, proof, lifetime_ms)))
                }
                UserEdit::Revoke(pick, proof) | UserEdit::Rotate(pick, proof) => {
                    let Some(old) = self.pick_credential(pick, |own| own == proof) else { continue };
                    let new = matches!(edit, UserEdit::Rotate(..)).then(|| self.new_credential(&old.user, proof, None));
                    changes.extend([UserChange::Revoke(old)].into_iter().chain(new.map(UserChange::Add)));
                }
                UserEdit::SetDisabled(user, is_disabled) => changes.push(UserChange::SetDisabled(user, is_disabled)),
                UserEdit::Delete(user) => changes.push(UserChange::Delete(user)),
            }
        }
        if changes.is_empty() {
            return Ok(());
        }

        let answer = call!(self, alter_users(&changes));
        self.judge(&answer, |model, caller| model.alter_users(caller, &changes, &answer))?;
        self.bed.wait_for_metadata().await;
        self.check_visits().await
    }

    pub(super) async fn list_users(&mut self) -> Result<()> {
        let answer = call!(self, list_users());
        self.model.list_users(self.caller(), &answer)
    }

    pub(super) async fn log_in(&mut self, attempt: &Attempt) -> Result<()> {
        let via = self.caller().via;
        let Some(own) = self.pick_credential(attempt.credential, |proof| !mechanisms(via, proof).is_empty()) else {
            return Ok(());
        };
        let mechanism = *attempt.mechanism.of(mechanisms(via, own.proof)).unwrap();
        let flaw = attempt.flaw.filter(|_| own.proof != Proof::Certificate);
        let credential = match flaw {
            Some(Flaw::WrongSecret) => with_wrong_secret(&own),
            // With these mechanisms, only the token names the user.
            Some(Flaw::OtherName) if !["Bearer", "XOAUTH2"].contains(&mechanism) => {
                Credential { user: GUESTS.into_iter().find(|user| *user != own.user).unwrap().into(), ..own }
            }
            _ => own,
        };

        let login = self.new_login(attempt.node, &attempt.client_id, credential);
        match (via, flaw) {
            (Protocol::Http, _) => self.identify(&login, mechanism).await,
            (_, Some(Flaw::AfterGuesses(guesses))) => self.visit(Login { guesses, ..login }, mechanism).await,
            _ => self.visit(login, mechanism).await,
        }
    }

    fn new_login(&self, node: u32, client_id: &str, credential: Credential) -> Login {
        // Each client claims a host of its own, by which the nodes list it and count its failures.
        let number = self.bed.next_number();
        let host = format!("127.1.{}.{}", number / 256, number % 256);
        let client_id = match self.caller().via {
            Protocol::Kafka => KAFKA_CLIENT_ID.into(),
            Protocol::Remoting => "rocketmq".into(),
            Protocol::Amqp => format!("guest-{number}"),
            _ => client_id.into(),
        };
        Login {
            connection: Connection { node, user: credential.user.clone(), client_id, host },
            credential,
            guesses: 0,
        }
    }

    /// Gives a guest room for one more connection. Then it twice tries to open two, and closes them.
    pub(super) async fn crowd(&mut self, visit: Pick) -> Result<()> {
        let Some(&Visit { ref login, via, mechanism, .. }) = visit.of(&self.visits) else { return Ok(()) };
        let Login { connection, credential, .. } = login.clone();
        let entity = self.deciding_entity(&connection, Limit::Connections);
        let open = self.observer.connections(connection.node).await?;
        let count = open.iter().filter(|other| entity.joins(&connection, other)).count() as u64;
        self.impose(&[(entity, Limit::Connections, Some(count + 1))]).await?;

        self.act_as(self.caller().user, via);
        for _ in 0..2 {
            for _ in 0..2 {
                self.visit(self.new_login(connection.node, &connection.client_id, credential.clone()), mechanism)
                    .await?;
            }
            self.visits.retain(|visit| {
                visit.login.connection.node != connection.node || open.contains(&visit.login.connection)
            });
            self.check_visits().await?;
        }
        Ok(())
    }

    async fn identify(&mut self, login: &Login, scheme: &str) -> Result<()> {
        // The manual does not say how many connections an HTTP client counts as.
        if self.model.quotas.keys().any(|(_, limit)| *limit == Limit::Connections) {
            return Ok(());
        }
        let answer = timed!(self, identify(login, scheme), self.http.identify(scheme, &login.credential).await);
        ensure!(answer.iter().all(|name| *name == format!("User:{}", login.credential.user)), "it is another user");
        self.model.log_in(login, &[], answer.is_ok())
    }

    async fn visit(&mut self, login: Login, mechanism: &'static str) -> Result<()> {
        let Login { connection, credential, guesses } = &login;
        let wrong = with_wrong_secret(credential);
        let guessed = join_all((0..*guesses).map(|_| Session::open(&self.bed, connection, mechanism, &wrong))).await;
        ensure!(guessed.iter().all(Result::is_err), "a wrong secret was accepted: {login:?}");

        let before = self.observer.connections(connection.node).await?;
        let mut opened = None;
        let answer = timed!(self, log_in(login, mechanism), {
            Session::open(&self.bed, connection, mechanism, credential).await.map(|session| opened = Some(session))
        });

        // Other connections may have ended meanwhile.
        let mut after = self.observer.connections(connection.node).await?;
        after.retain(|other| other.host != connection.host);
        self.model
            .log_in(&login, &before, answer.is_ok())
            .or_else(|_| self.model.log_in(&login, &after, answer.is_ok()))?;
        let via = self.caller().via;
        self.visits.extend(opened.map(|session| Visit { login, session, via, mechanism, since: Instant::now() }));
        self.check_visits().await
    }

    pub(super) async fn replace_token(&mut self, visit: Pick, token: Pick) -> Result<()> {
        self.check_visits().await?;
        let has_token =
            |visit: &Visit| visit.login.credential.proof == Proof::Token && visit.session.can_replace_token();
        let index = visit.of((0..self.visits.len()).filter(|index| has_token(&self.visits[*index])));
        let Some((index, new)) = index.zip(self.pick_credential(token, |proof| proof == Proof::Token)) else {
            return Ok(());
        };

        let mut visit = self.visits.remove(index);
        let answer = timed!(self, replace_token(visit.login, new), visit.session.replace_token(&new).await);
        self.model.replace_token(&visit.login.credential, &new, answer.is_ok())?;
        visit.login.credential = new;
        self.visits.extend(answer.is_ok().then_some(visit));
        self.check_visits().await
    }

    pub(super) async fn log_out(&mut self, visit: Pick) -> Result<()> {
        if let Some(index) = visit.of(0..self.visits.len()) {
            self.trace.push(format!("  {} log out {:?}", self.bed.now_ms(), self.visits.remove(index).login));
        }
        self.check_visits().await
    }

    /// Checks that exactly the guests with valid credentials are connected, each as its user.
    pub(super) async fn check_visits(&mut self) -> Result<()> {
        self.visits.retain(|visit| visit.since.elapsed() < STAY_MAX);
        let began = Window::at(self.bed.now_ms());
        loop {
            self.model.now = began;
            let may_stay =
                self.visits.iter().filter(|visit| self.model.is_valid(&visit.login.credential).is_possible());
            let may_stay = Vec::from_iter(may_stay.map(|visit| visit.login.connection.clone()));
            let mut open = Vec::new();
            for node in 1..=NODES {
                open.extend(self.observer.connections(node).await?);
            }

            self.model.now.latest = self.bed.now_ms();
            for mut visit in self.visits.extract_if(.., |visit| !open.contains(&visit.login.connection)) {
                let login = &visit.login;
                ensure!(!self.model.is_valid(&login.credential).is_certain(), "{login:?} is not among {open:?}");
                visit.session.request().await.err().with_context(|| format!("{login:?} is still served"))?;
            }

            let Some(overdue) = open.iter().find(|own| own.host.starts_with("127.1.") && !may_stay.contains(own))
            else {
                return Ok(());
            };
            ensure!(self.model.now.latest <= began.latest + CLOSING_MS, "a node must close {overdue:?}");
            sleep(LEAVING_TIME).await;
        }
    }
}
