"""What must hold in a simulated run. A module `…_truth` compares the servers with what has really happened."""
