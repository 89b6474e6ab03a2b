"""The same lottery without the bug. Check it with `raftctl simulate --machine lottery_mended:plugin`"""

from lottery import Lottery, LotteryPlugin


class MendedLottery(Lottery):
    def snapshot(self):
        return [b"%d" % self.round, b" ".join(self.tickets), b" ".join(self.winners)]


plugin = LotteryPlugin(MendedLottery)
