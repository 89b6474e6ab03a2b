// Calls the bank through types that openapi-typescript has generated from its document.
import createClient from "openapi-fetch";
import type { paths } from "./bank.js";

export async function run(baseUrl: string): Promise<unknown[]> {
  const bank = createClient<paths>({ baseUrl });
  const params = { header: { "Idempotency-Key": "order-17" } };
  const first = await bank.POST("/call/deposit", { params, body: { account: "zoë", amount: 5 } });
  const again = await bank.POST("/call/deposit", { params, body: { amount: 5, account: "zoë" } });
  const balance: number | undefined = (await bank.GET("/call/balance", { params: { query: { account: "zoë" } } })).data;
  const raised = await bank.POST("/call/deposit", { body: { account: "zoë", amount: -1 } });
  // @ts-expect-error: the compiler knows that an amount is a number.
  const wrong = await bank.POST("/call/deposit", { body: { account: "zoë", amount: "five" } });
  return [first.data, again.data, balance, raised.error?.exception, wrong.error?.argument];
}
