// Things that arrive, and a way to wait for them.

class Inbox {
  items = [];
  isEnded = false;
  #waiting = [];

  push(item) {
    this.items.push(item);
    this.#wake();
  }

  end() {
    this.isEnded = true;
    this.#wake();
  }

  /** Returns the first item that matches, or nothing once the inbox has ended. */
  async find(matches) {
    while (!this.isEnded && !this.items.some(matches)) await new Promise((resolve) => this.#waiting.push(resolve));
    return this.items.find(matches);
  }

  /** Like `find`, but removes the item. */
  async remove(matches) {
    const found = await this.find(matches);
    this.items = this.items.filter((item) => item !== found);
    return found;
  }

  take() {
    return this.items.splice(0);
  }

  #wake() {
    for (const resolve of this.#waiting.splice(0)) resolve();
  }
}

module.exports = { Inbox };
