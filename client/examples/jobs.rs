//! Runs 100 jobs on three workers that crash on every tenth job. Each result is written exactly once.
//!
//! ```sh
//! cargo run -p conclave-client --example jobs
//! ```

use std::{env, process::Command, thread};

use conclave_client::{
    Options, Session, SessionOptions,
    queue::{Job, Queue, QueueOptions},
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Options::new([env::var("CONCLAVE").unwrap_or("http://127.0.0.1:2379".into())]).connect().await?;
    let queue = Queue::declare(&client, "examples/jobs", QueueOptions::default()).await?;

    // Without arguments, fill the queue and run the workers as child processes.
    if env::args().len() == 1 {
        for number in 1..=100 {
            queue.put(&[Job::new(number.to_string())]).await?;
        }
        let program = env::current_exe()?;
        let supervise = || while Command::new(&program).arg("work").status().is_ok_and(|end| end.code() == Some(9)) {};
        thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(supervise))));
        println!("left: {:?}", queue.length().await?);
        return Ok(());
    }

    let session = Session::begin(&client, SessionOptions::default()).await?;
    let mut worker = queue.worker(&session);
    while queue.length().await.map(|remaining| remaining.ready + remaining.claimed)? > 0 {
        // A real worker would block in `claim`. This one exits when the queue is empty.
        let Some(claim) = worker.try_claim(1).await?.pop() else {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            continue;
        };
        let number: u32 = str::from_utf8(&claim.body)?.parse()?;
        let attempt = claim.attempt();
        if number.is_multiple_of(10) && attempt == 1 {
            println!("a worker crashes in job {number}");
            std::process::exit(9);
        }
        claim.done_with(vec![(format!("examples/squares/{number}").into(), number.pow(2).to_string().into())]).await?;
        println!("attempt {attempt} did job {number}");
    }
    Ok(())
}
