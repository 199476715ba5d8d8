//! Repeats a publish after a new member has joined, publishes a further message, and then moves
//! that member. One such series of calls is a *story*.
//!
//! The member may get the repetition or not. But its owner and its standby must agree, or it would
//! get it after the further message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_delivery::request::BroadcastOutcome;
use posthorn_session::Session;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionChange, ConnectionRequest,
};
use posthorn_types::message::content::{Content, DataType};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::post::{Post, PostBody};
use serde_json::{Value, json};

use crate::coverage::Happened;
use crate::handshakes::is_visitor;
use crate::histories::topic_of;
use crate::world::World;

const GROUP: &str = "repeated";
const TIMEOUT: Duration = Duration::from_secs(2);

/// The story in progress, and what clients have got of all stories.
#[derive(Default)]
pub(crate) struct LatePublishes {
    /// The number of stories so far. Each story's messages carry its number.
    stories: u64,
    current: Option<Story>,
    /// The last story whose further message each client has got.
    further: BTreeMap<ConnectionId, u64>,
    /// The new member of each story.
    members: BTreeMap<u64, ConnectionId>,
}

/// A story in progress. It ends early if a step fails.
struct Story {
    member: ConnectionId,
    step: StoryStep,
    /// The outcome of the current step, once it has one.
    has_succeeded: Arc<Mutex<Option<bool>>>,
    until: Duration,
}

/// The calls of a story, in their order.
#[derive(Debug, Clone, Copy)]
enum StoryStep {
    Leave,
    Publish,
    /// Reports the publish as finished to all nodes. Half of the stories do that.
    Fence,
    Join,
    Repeat,
    Further,
}

impl LatePublishes {
    /// Checks that the new member does not get the repetition after the further message.
    pub(crate) fn on_received(&mut self, id: ConnectionId, data: &Value) {
        if let Some(story) = data["further"].as_u64() {
            self.further.insert(id, story);
        } else if let Some(story) = data["repeated"].as_u64() {
            let is_late = self.members[&story] == id && self.further.get(&id) == Some(&story);
            assert!(!is_late, "{id} got the repeated message of story {story} after the next one");
        }
    }
}

impl World {
    /// Begins the next step of the story once the last one has succeeded, or begins a story at
    /// random.
    pub(crate) fn turn_late_publishes(&mut self) {
        let story = match self.late_publishes.current.take() {
            Some(story) if !self.is_calm => story,
            _ => {
                self.begin_story();
                return;
            }
        };
        let has_succeeded = *story.has_succeeded.lock();
        let next = match (has_succeeded, story.step) {
            (None, _) if self.now < story.until => {
                self.late_publishes.current = Some(story);
                return;
            }
            (None | Some(false), _) => return,
            (_, StoryStep::Leave) => StoryStep::Publish,
            (_, StoryStep::Publish) if self.chance.one_in(2) => StoryStep::Fence,
            (_, StoryStep::Publish | StoryStep::Fence) => StoryStep::Join,
            (_, StoryStep::Join) => StoryStep::Repeat,
            (_, StoryStep::Repeat) => StoryStep::Further,
            (_, StoryStep::Further) => {
                self.move_member(story.member);
                return;
            }
        };
        self.begin_story_step(story.member, next);
    }

    fn begin_story(&mut self) {
        if self.is_calm || !self.is_gentle || !self.chance.one_in(40) {
            return;
        }
        let protected = self.living().filter(|handle| handle.read(Session::is_protected));
        let ids = protected.map(|handle| handle.info.connection).filter(|id| !is_visitor(*id));
        let ids: Vec<_> = ids.collect();
        let Some(member) = self.chance.pick(&ids) else { return };
        self.late_publishes.stories += 1;
        self.late_publishes.members.insert(self.late_publishes.stories, member);
        self.begin_story_step(member, StoryStep::Leave);
    }

    /// Makes the call for a step at a random node.
    fn begin_story_step(&mut self, member: ConnectionId, step: StoryStep) {
        let number = self.late_publishes.stories;
        let index = self.chance.below(self.machines.len() as u64) as usize;
        self.trace(format_args!("machine {index} gets {step:?} of story {number} for {member}"));
        let Some(process) = &self.machines[index].process else { return };
        let delivery = &process.delivery;
        let until = self.now + TIMEOUT;
        let deadline = self.start + until;
        let story = Story { member, step, has_succeeded: Arc::default(), until };
        let result = story.has_succeeded.clone();
        let report = move |has_succeeded| *result.lock() = Some(has_succeeded);

        let key = IdempotencyKey::new("late", &number.to_string());
        let topic = topic_of(GROUP);
        match step {
            StoryStep::Leave | StoryStep::Join => {
                let change = match step {
                    StoryStep::Join => ConnectionChange::join(vec![GROUP.into()]),
                    _ => ConnectionChange::RemoveFromGroups(vec![GROUP.into()]),
                };
                let request =
                    ConnectionRequest { connection: member, command: Command::Change(change) };
                let then = Box::new(move |outcome: Result<_, _>| report(outcome.is_ok()));
                delivery.posts().send(request, Scope::everyone(), deadline, then);
            }
            StoryStep::Fence => {
                let key = key.for_topic(topic.id().0);
                delivery
                    .finished()
                    .finish_publish(&topic, key, deadline, move |outcome| report(outcome.is_ok()));
            }
            StoryStep::Publish | StoryStep::Repeat | StoryStep::Further => {
                let post = match step {
                    StoryStep::Further => post_of(&json!({ "further": number })),
                    _ => Post {
                        idempotency_key: Some(key),
                        ..post_of(&json!({ "repeated": number }))
                    },
                };
                let request = AudienceRequest::new(topic, Command::Post(post.into()));
                let then = move |total: BroadcastOutcome| {
                    report(total.is_ok_and(|reached| reached.has_no_hidden_loss()));
                };
                delivery.publisher().send(request, deadline, None, Box::new(then));
            }
        }
        self.late_publishes.current = Some(story);
    }

    fn move_member(&mut self, member: ConnectionId) {
        let handle = self.living().find(|handle| handle.info.connection == member).cloned();
        if let Some(handle) = handle.filter(|handle| handle.read(Session::is_protected)) {
            self.coverage.count(Happened::MovedAfterLatePublish);
            self.move_on(&handle);
        }
    }
}

fn post_of(data: &Value) -> Post {
    Post::from(PostBody::Typed(Content::new(DataType::Json, data.to_string())))
}
