"""The same lottery without the bug. Check it with `raftctl simulate --machine lottery_mended:plugin`"""

from lottery import Lottery, LotteryPlugin


class MendedLottery(Lottery):
    def snapshot(self):
        return [b"%d" % self.round, *super().snapshot()]

    def restore(self, chunks):
        self.round = int(chunks[0])
        super().restore(chunks[1:])


plugin = LotteryPlugin(MendedLottery)
