//! Topics that stay within one process.

use super::Topics;
use super::subscriber::Subscriber;
use crate::model::debug_as;
use std::sync::Arc;

/// Topics with names of their own, apart from those of the cluster. Their messages reach only
/// their own subscribers. They have the same limits.
pub struct LocalTopics(Arc<Topics>);

debug_as!(LocalTopics, it, subscribers: it.0.subscribers.lock().len());

impl LocalTopics {
    /// Makes topics that share the memory of `cluster`, and that no link is ever told of.
    pub(crate) fn beside(cluster: &Topics) -> LocalTopics {
        let topics = Topics::new(cluster.me, &cluster.mesh, &cluster.memory, cluster.probe_timeout);
        LocalTopics(Arc::new(topics))
    }

    /// Returns a subscriber without topics, as [`Node::subscriber`](crate::Node::subscriber) does.
    /// Its stream does not end with the node.
    pub fn subscriber(&self, limit: usize) -> Subscriber {
        Subscriber::new(&self.0, limit)
    }

    /// Publishes a message.
    pub fn publish(&self, topic: impl AsRef<[u8]>, message: impl AsRef<[u8]>) {
        self.0.publish_here(topic.as_ref(), message.as_ref());
    }
}
