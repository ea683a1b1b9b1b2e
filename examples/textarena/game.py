"""TextArena's FrozenLake as a text environment: the model writes a move, and the game answers with the board."""

import textarena


class FrozenLake:
    def reset(self, seed: int) -> str:
        self.game, self.is_over = textarena.make("FrozenLake-v0-raw"), False
        self.game.reset(num_players=1, seed=seed)
        return self._observation()

    def reply_to(self, text: str) -> str | None:
        self.is_over, _ = self.game.step(text)
        return None if self.is_over else self._observation()

    def get_reward(self) -> float:
        """The game's score: 1 for reaching the goal, less for part of the way; 0 if the turn limit cut it short."""
        return self.game.close()[0][0] if self.is_over else 0.0

    def _observation(self) -> str:
        return "\n".join(text for sender, text, _ in self.game.get_observation()[1] if sender == textarena.GAME_ID)
