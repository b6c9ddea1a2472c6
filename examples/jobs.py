"""A job queue that runs each customer's jobs in order. First run `graven stream create jobs --partitions 16`."""

import graven

client = graven.Client(["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"])
jobs = client.topic("jobs")
jobs.append("send a reminder", key="alice", delay=1)
jobs.append(["create the account", "send the invoice"], key="alice")

# Run this loop on any number of hosts. Without `wait` it never ends.
for task in jobs.work("mailer", ordered=True, wait=4):
    with task:
        print(f"{task.key}: {task.text}")
