// Reads a response of the type text/event-stream.

/** A field that the server has left out is empty. A comment gives a message in which all are. */
export interface Message {
  id: string;
  event: string;
  data: string;
}

export class MessageReader {
  #unfinishedLine = "";
  #message: Message = { id: "", event: "", data: "" };

  /** Returns the messages that `chunk` completes. Only an empty line does, so a broken connection cannot give half. */
  read(chunk: string): Message[] {
    const lines = (this.#unfinishedLine + chunk).split("\n");
    this.#unfinishedLine = lines.pop()!;
    const messages: Message[] = [];
    for (let index = 0; index < lines.length; index++) {
      const line = lines[index];
      const colon = line.indexOf(":");
      const name = line.slice(0, colon);
      if (name === "data") this.#message.data = line.slice(colon + 1);
      else if (name === "id") this.#message.id = line.slice(colon + 1).trimStart();
      else if (name === "event") this.#message.event = line.slice(colon + 1).trimStart();
      else if (line === "") {
        messages.push(this.#message);
        this.#message = { id: "", event: "", data: "" };
      }
    }
    return messages;
  }
}
