<?xml version="1.0" encoding="UTF-8"?>
<Messages>
  <Document xmlns="urn:iso:std:iso:20022:tech:xsd:sese.023.001.11">
    <SctiesSttlmTxInstr>
      <TxId>BOB-1</TxId>
      <SttlmTpAndAddtlParams>
        <SctiesMvmntTp>DELI</SctiesMvmntTp>
        <Pmt>APMT</Pmt>
        <CmonId>S-5001</CmonId>
      </SttlmTpAndAddtlParams>
      <TradDtls><SttlmDt><Dt><Dt>2025-11-17</Dt></Dt></SttlmDt></TradDtls>
      <FinInstrmId><OthrId><Id>BOND</Id><Tp><Cd>TIKR</Cd></Tp></OthrId></FinInstrmId>
      <QtyAndAcctDtls>
        <SttlmQty><Qty><Unit>5</Unit></Qty></SttlmQty>
        <AcctOwnr><Id><PrtryId><Id>bob</Id><Issr>Seriatim</Issr></PrtryId></Id></AcctOwnr>
        <SfkpgAcct><Id>bob-1</Id></SfkpgAcct>
      </QtyAndAcctDtls>
      <SttlmParams><SctiesTxTp><Cd>TRAD</Cd></SctiesTxTp></SttlmParams>
      <RcvgSttlmPties><Pty1><Id><PrtryId><Id>alice</Id><Issr>Seriatim</Issr></PrtryId></Id></Pty1></RcvgSttlmPties>
      <SttlmAmt><Amt Ccy="USD">502.50</Amt><CdtDbtInd>CRDT</CdtDbtInd></SttlmAmt>
    </SctiesSttlmTxInstr>
  </Document>
  <Document xmlns="urn:iso:std:iso:20022:tech:xsd:sese.023.001.11">
    <SctiesSttlmTxInstr>
      <TxId>ALICE-1</TxId>
      <SttlmTpAndAddtlParams>
        <SctiesMvmntTp>RECE</SctiesMvmntTp>
        <Pmt>APMT</Pmt>
        <CmonId>S-5001</CmonId>
      </SttlmTpAndAddtlParams>
      <TradDtls><SttlmDt><Dt><Dt>2025-11-17</Dt></Dt></SttlmDt></TradDtls>
      <FinInstrmId><OthrId><Id>BOND</Id><Tp><Cd>TIKR</Cd></Tp></OthrId></FinInstrmId>
      <QtyAndAcctDtls>
        <SttlmQty><Qty><Unit>5</Unit></Qty></SttlmQty>
        <AcctOwnr><Id><PrtryId><Id>alice</Id><Issr>Seriatim</Issr></PrtryId></Id></AcctOwnr>
        <SfkpgAcct><Id>alice-1</Id></SfkpgAcct>
      </QtyAndAcctDtls>
      <SttlmParams><SctiesTxTp><Cd>TRAD</Cd></SctiesTxTp></SttlmParams>
      <DlvrgSttlmPties><Pty1><Id><PrtryId><Id>bob</Id><Issr>Seriatim</Issr></PrtryId></Id></Pty1></DlvrgSttlmPties>
      <SttlmAmt><Amt Ccy="USD">502.50</Amt><CdtDbtInd>DBIT</CdtDbtInd></SttlmAmt>
    </SctiesSttlmTxInstr>
  </Document>
  <Document xmlns="urn:iso:std:iso:20022:tech:xsd:sese.023.001.11">
    <SctiesSttlmTxInstr>
      <TxId>BOB-2</TxId>
      <SttlmTpAndAddtlParams>
        <SctiesMvmntTp>DELI</SctiesMvmntTp>
        <Pmt>FREE</Pmt>
      </SttlmTpAndAddtlParams>
      <TradDtls><SttlmDt><Dt><Dt>2025-11-17</Dt></Dt></SttlmDt></TradDtls>
      <FinInstrmId><OthrId><Id>BOND</Id><Tp><Cd>TIKR</Cd></Tp></OthrId></FinInstrmId>
      <QtyAndAcctDtls>
        <SttlmQty><Qty><Unit>1</Unit></Qty></SttlmQty>
        <AcctOwnr><Id><PrtryId><Id>bob</Id><Issr>Seriatim</Issr></PrtryId></Id></AcctOwnr>
        <SfkpgAcct><Id>bob-1</Id></SfkpgAcct>
      </QtyAndAcctDtls>
      <SttlmParams><SctiesTxTp><Cd>TRAD</Cd></SctiesTxTp></SttlmParams>
      <RcvgSttlmPties><Pty1><Id><PrtryId><Id>alice</Id><Issr>Seriatim</Issr></PrtryId></Id></Pty1></RcvgSttlmPties>
    </SctiesSttlmTxInstr>
  </Document>
</Messages>
