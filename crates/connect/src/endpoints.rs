//! Concurrent requests to several endpoints.

use tokio::task::JoinSet;

/// Sends a request to all endpoints concurrently, and returns the results in the order of the endpoints.
pub async fn for_each<T, F>(endpoints: &[String], ask: impl Fn(String) -> F) -> Vec<T>
where
    T: 'static,
    F: Future<Output = T> + 'static,
{
    let tasks = tokio::task::LocalSet::new();
    tasks
        .run_until(async {
            let mut running = JoinSet::new();
            for (position, endpoint) in endpoints.iter().enumerate() {
                let question = ask(endpoint.clone());
                running.spawn_local(async move { (position, question.await) });
            }
            let mut answers = running.join_all().await;
            answers.sort_by_key(|(position, _)| *position);
            answers.into_iter().map(|(_, answer)| answer).collect()
        })
        .await
}
