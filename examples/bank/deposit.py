"""A client of the bank under `raftctl dev`: pays 20 into the account "ann", and prints the new balance."""

from bank import Bank

from txraft.client import connect

with connect(Bank, "127.0.0.1:8877,127.0.0.1:8878,127.0.0.1:8879") as bank:
    print(bank.deposit("ann", 20))
