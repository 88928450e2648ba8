//! Requests that the client never sends: for colors that were not looked up, and in sessions of others.

use std::collections::VecDeque;
use std::sync::Arc;

use flexlog_client::{Client, ColorInfo, ColorSpec};
use flexlog_net::{ClientConnection, tcp};
use flexlog_protocol::access::AccessRequest;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Hello, Request};
use flexlog_protocol::{Append, ClusterId, Color, Condition, Note, Record, SeqNum, SessionId, Tag, Token};
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, folder, text, until};
use rustix::process::{Signal, kill_process};
use uuid::Uuid;

use super::{DENIED, PATIENCE, UNAUTHENTICATED, Up, User, next};

/// One connection, which is bound to no shard.
struct Raw {
    connection: ClientConnection,
    answers: VecDeque<Answer>,
}

impl Raw {
    async fn of(user: &User) -> Self {
        let connection = tcp::connect(&user.address, &Hello::client(ClusterId::default()), PATIENCE).await.unwrap();
        let mut raw = Self { connection, answers: VecDeque::new() };
        if let Some(token) = &user.token {
            let answer =
                raw.ask(Request::Access { id: 1, request: AccessRequest::Authenticate(token.clone().into()) }).await;
            assert_eq!(answer, Answer::Aux { id: 1, value: None });
        }
        raw
    }

    async fn send(&mut self, request: Request) {
        self.connection.sender.send(&mut vec![request]).await.unwrap();
    }

    /// The next answer that is no sign of life, no notice, and not about an earlier append.
    async fn ask(&mut self, request: Request) -> Answer {
        self.answers.clear();
        let token = if let Request::Append(request) = &request { Some(request.appends[0].token()) } else { None };
        self.send(request).await;
        loop {
            match self.answers.pop_front() {
                Some(Answer::Pong { .. } | Answer::AppendNotice(_)) => {}
                Some(Answer::Appended(appended)) if Some(appended.runs[0].token) != token => {}
                Some(answer) => return answer,
                None => {
                    let mut answers = Vec::new();
                    assert!(self.connection.receiver.recv(&mut answers).await.unwrap());
                    self.answers.extend(answers);
                }
            }
        }
    }

    async fn failure(&mut self, request: Request) -> Failure {
        match self.ask(request.clone()).await {
            Answer::Failed { why, .. } => why,
            other => panic!("{request:?}: {other:?}"),
        }
    }

    /// The first token of a session at the color's shard.
    async fn open(&mut self, color: &ColorInfo) -> Token {
        let shard = color.shards[0].shard;
        match self.ask(Request::OpenSession { id: 1, shard, nonce: Uuid::from_u128(7), early: false }).await {
            Answer::SessionOpened { session, .. } => Token { shard, session, seq: 1 },
            other => panic!("{other:?}"),
        }
    }

    /// Appends at one member; the others pull it.
    async fn append(
        &mut self,
        color: &ColorInfo,
        token: Token,
        condition: Option<Condition>,
    ) -> Result<(), AppendRefusal> {
        let appends =
            vec![Arc::new(Append::new(token, color.color, condition, vec![Record::new("raw").unwrap()]).unwrap())];
        let (Token { shard, session, .. }, members) = (token, color.shards[0].view.members[..1].to_vec());
        match self.ask(Request::Append(Arc::new(AppendRequest { shard, session, low: 1, members, appends }))).await {
            Answer::Appended(_) => Ok(()),
            Answer::AppendRefused { why, .. } => Err(why),
            other => panic!("{other:?}"),
        }
    }
}

async fn color(admin: &Client, name: &str, owner: &str) -> ColorInfo {
    admin.ensure_color(ColorSpec::new(name).owner(owner)).await.unwrap()
}

#[tokio::test]
async fn an_id_that_is_guessed_gives_nothing_on_its_own_thread_or_through_a_relay() {
    let Some(up) = Up::start(&["--shards", "2"]) else { return };
    let admin = up.admin();
    let (client, app) = (admin.client().await, admin.principal("app", &["admin mine/"]));
    for owner in ["root", "shard-2"] {
        let secret = color(&client, &format!("secret/{owner}"), owner).await;
        let number = client.log(&secret).unwrap().append("secret").await.unwrap();
        let (id, shard, tag) = (1, secret.shards[0].shard, Tag::new("t").unwrap());
        let decision = Token { shard, session: SessionId::default(), seq: 1 };
        let requests = |color: Color| {
            [
                Request::Read { id, color, number, wait_micros: 0 },
                Request::ReadNext { id, color, tag: None, from: number, wait_micros: 0 },
                Request::ReadPrev { id, color, tag: None, upto: number, wait_micros: 0 },
                Request::Tail { id, color },
                Request::Since { id, color, unix_secs: 0 },
                Request::Subscribe { id, color, tag: None, from: number, credit: 1 << 20 },
                Request::Trim { id, color, upto: number },
                Request::Note {
                    id,
                    shard,
                    note: Note::TrimTag { color, tag: tag.clone(), upto: number, forget: true },
                },
                Request::Note { id, shard, note: Note::Resolve { color, decision, commit: false } },
                Request::Aux { id, color, number, set: None },
                Request::Aux { id, color, number, set: Some("x".into()) },
                Request::SpentTags { id, color },
                Request::Stats { id, color, upto: SeqNum::MAX },
                Request::DeleteColor { id, color },
            ]
        };
        for (user, refusal) in [(&app, DENIED), (&up.nobody(), UNAUTHENTICATED)] {
            let mut raw = Raw::of(user).await;
            for (request, of_none) in requests(secret.color).into_iter().zip(requests(Color(secret.color.0 + 99))) {
                let why = raw.failure(request).await;
                assert!(why.access_refusal() == refusal && !why.to_string().contains("secret"), "{why}");
                assert_eq!(raw.failure(of_none).await, why);
            }
        }
        let mut raw = Raw::of(&app).await;
        let token = raw.open(&secret).await;
        assert_eq!(raw.append(&secret, token, None).await, Err(AppendRefusal::NoSuchColor));
        let mine = color(&client, &format!("mine/{owner}"), owner).await;
        assert_eq!(raw.append(&mine, Token { seq: 2, ..token }, None).await, Ok(()));
        assert_eq!(admin.run(&format!("tail {}", secret.name)), "secret\n");
    }
}

#[tokio::test]
async fn sessions_and_decisions_are_their_principals() {
    let Some(up) = Up::start(&["--shards", "2"]) else { return };
    let admin = up.admin();
    let client = admin.client().await;
    let (ours, theirs) = (color(&client, "ours", "root").await, color(&client, "theirs", "root").await);
    let far = color(&client, "ours-too", "shard-2").await;
    let mut owner = Raw::of(&admin.principal("owner", &["append ours*"])).await;
    let mut other = Raw::of(&admin.principal("other", &["append theirs", "read ours*"])).await;
    let decision = owner.open(&ours).await;
    let Token { shard, session, .. } = decision;
    assert_ne!(other.open(&theirs).await.session, session, "with the same nonce");
    assert_eq!(other.append(&theirs, decision, None).await, Err(AppendRefusal::SessionExpired));
    other.send(Request::CloseSession { shard, session }).await;
    for note in [Note::Decide { decision, commit: true }, Note::Forget { decision }] {
        assert_eq!(other.failure(Request::Note { id: 1, shard, note }).await.access_refusal(), DENIED);
    }

    // The owner commits an atomic append and leaves. A reader or a writer of the far part says that it was aborted.
    let writer = Raw::of(&admin.principal("writer", &["read,append ours*"])).await;
    let (part, mut records) = (owner.open(&far).await, client.log(&far).unwrap().subscribe(SeqNum::MIN));
    for (seq, mut liar) in (1..).zip([other, writer]) {
        let decision = Token { seq, ..decision };
        let condition = Some(Condition::Decided(decision));
        owner.append(&ours, decision, condition.clone()).await.unwrap();
        owner.append(&far, Token { seq, ..part }, condition).await.unwrap();
        let commit = Request::Note { id: 1, shard, note: Note::Decide { decision, commit: true } };
        assert_eq!(owner.ask(commit).await, Answer::Noted { id: 1, commit: true });
        let note = Note::Resolve { color: far.color, decision, commit: false };
        let answer = liar.ask(Request::Note { id: 1, shard: part.shard, note }).await;
        assert_eq!(answer, Answer::Noted { id: 1, commit: true });
        assert_eq!(next(&mut records).await.unwrap(), "raw");
    }
}

#[tokio::test]
async fn a_lost_shards_decision_is_missed_by_backups_and_aborted_for_readers() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = &[("root", None), ("leaf-a", Some("root")), ("leaf-b", Some("root"))];
    let file = Plan { sequencers, with_standby: &[], replicas: 1, ..super::cluster::PLAN }.write(folder.path());
    let cluster = Cluster::start(file.up());
    let admin = User::at(file.address("replica-1"), &[]).with_token_of("rights enable");
    let reader = admin.principal("reader", &["read safe"]);
    let client = admin.client().await;
    let safe = color(&client, "safe", "leaf-a").await;
    let doomed = color(&client, "doomed", "leaf-b").await;
    let at_doomed = User { address: file.address("replica-2").to_owned(), ..admin.clone() };
    let decision = Raw::of(&at_doomed).await.open(&doomed).await;
    kill_process(cluster.pid("replica-2"), Signal::KILL).unwrap();
    let mut writer = Raw::of(&admin).await;
    let part = writer.open(&safe).await;
    writer.append(&safe, part, Some(Condition::Decided(decision))).await.unwrap();
    admin.run_with("append safe", "after\n");

    let backups = folder.path().join("backups").display().to_string();
    until("the intact shard is backed up", || {
        admin.run(&format!("backup {backups} --wait 2s --allow-partial")).contains(": 1 color")
    });
    admin.run("cluster give-up 2 --yes");
    assert_eq!(reader.run("read safe"), "after\n");
    let restored = admin.output(&format!("restore {backups} --color safe --rename copy"), "");
    assert!(text(&restored.stderr).contains("'safe' may lack atomic appends"), "{restored:?}");
    assert_eq!(admin.run("read copy"), "after\n");
}
